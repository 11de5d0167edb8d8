//! Certificate policies (RFC 5280, 6.1, with RFC 9618).
//!
//! etcd does not require any particular policy. A chain is rejected only if one of its own CAs
//! requires an explicit policy and shares none with the rest of the chain.

use std::collections::{BTreeMap, BTreeSet};

use der::asn1::AnyRef;
use der::{Tag, Tagged as _};

use crate::asn1::{
    PolicyConstraints, PolicyInformation, PolicyMapping, decode_first_value, is_valid_oid,
};
use crate::certificate::Certificate;

/// OID of `anyPolicy` (2.5.29.32.0).
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];

type Policy = Vec<u8>;

/// Content of the four policy extensions.
#[derive(Clone, Debug, Default)]
pub(crate) struct PolicyExtensions {
    policies: Vec<Policy>,
    /// Pairs of equivalent policies, as (issuer policy, subject policy).
    mappings: Vec<(Policy, Policy)>,
    /// Number of further certificates after which an explicit policy is required.
    require_explicit: Option<i64>,
    /// Number of further certificates after which policy mapping is no longer allowed.
    inhibit_mapping: Option<i64>,
    /// Number of further certificates after which `anyPolicy` no longer matches other policies.
    inhibit_any: Option<i64>,
}

impl PolicyExtensions {
    pub(crate) fn parse_policies(&mut self, value: &[u8]) -> Option<()> {
        let mut seen_policies = BTreeSet::new();
        for information in decode_first_value::<Vec<PolicyInformation<'_>>>(value)? {
            let policy = parse_policy_oid(information.policy)?;
            if !is_valid_oid(&policy) || !seen_policies.insert(policy.clone()) {
                return None;
            }
            self.policies.push(policy);
        }
        Some(())
    }

    pub(crate) fn parse_mappings(&mut self, value: &[u8]) -> Option<()> {
        for PolicyMapping { issuer_policy, subject_policy } in decode_first_value::<Vec<_>>(value)?
        {
            self.mappings
                .push((parse_policy_oid(issuer_policy)?, parse_policy_oid(subject_policy)?));
        }
        Some(())
    }

    pub(crate) fn parse_constraints(&mut self, value: &[u8]) -> Option<()> {
        let PolicyConstraints { require_explicit, inhibit_mapping } = decode_first_value(value)?;
        self.require_explicit = require_explicit;
        self.inhibit_mapping = inhibit_mapping;
        Some(())
    }

    pub(crate) fn parse_inhibit_any(&mut self, value: &[u8]) -> Option<()> {
        self.inhibit_any = Some(decode_first_value(value)?);
        Some(())
    }
}

/// Returns the identifier of a policy, whose components may have any size, such as a UUID.
fn parse_policy_oid(id: AnyRef<'_>) -> Option<Policy> {
    (id.tag() == Tag::ObjectIdentifier).then(|| id.value().to_vec())
}

/// The valid policies at one depth of a chain, each with its equivalent policies one level below.
///
/// Go builds a graph instead. The paths between policies do not matter here, because any policy is
/// acceptable in the end.
type PolicyLevel = BTreeMap<Policy, BTreeSet<Policy>>;

/// Returns whether a chain, from the leaf to the trusted CA, satisfies its own policy
/// constraints.
pub(crate) fn satisfies_policy_constraints(chain: &[&Certificate]) -> bool {
    // The policy extensions of the trusted CA do not count.
    let Some((_, issued_certificates)) =
        chain.split_last().filter(|(_, issued_certificates)| !issued_certificates.is_empty())
    else {
        return true;
    };

    let certificate_count = i64::try_from(issued_certificates.len()).unwrap_or(i64::MAX - 1);
    let mut counters = PolicyCounters {
        explicit_policy: certificate_count + 1,
        policy_mapping: certificate_count + 1,
        any_policy: certificate_count + 1,
    };
    let mut level =
        Some(PolicyLevel::from([(ANY_POLICY.to_vec(), BTreeSet::from([ANY_POLICY.to_vec()]))]));
    for (position, certificate) in issued_certificates.iter().enumerate().rev() {
        let policy_extensions = &certificate.extensions.policies;
        let is_leaf = position == 0;
        let is_self_issued = certificate.issuer == certificate.subject;
        let allows_any_policy = counters.any_policy > 0 || (!is_leaf && is_self_issued);

        level = level.filter(|_| !policy_extensions.policies.is_empty()).map(|parent_level| {
            next_policy_level(&parent_level, policy_extensions, allows_any_policy)
        });
        if counters.explicit_policy == 0 && level.is_none() {
            return false;
        }
        if is_leaf {
            break;
        }

        if let Some(level) = &mut level
            && !apply_policy_mappings(level, policy_extensions, counters.policy_mapping > 0)
        {
            return false;
        }
        counters.advance(policy_extensions, is_self_issued);
    }

    let leaf_requirement = issued_certificates[0].extensions.policies.require_explicit;
    let requires_explicit_policy = counters.explicit_policy <= 1 || leaf_requirement == Some(0);
    !requires_explicit_policy || level.is_some_and(|level| !level.is_empty())
}

/// The countdowns of RFC 5280, 6.1.2. Each is the number of further certificates that may omit an
/// explicit policy, map policies, or use `anyPolicy`, respectively.
struct PolicyCounters {
    explicit_policy: i64,
    policy_mapping: i64,
    any_policy: i64,
}

impl PolicyCounters {
    /// Counts one CA certificate, and applies any tighter limits that it sets.
    fn advance(&mut self, policy_extensions: &PolicyExtensions, is_self_issued: bool) {
        let counters_and_limits = [
            (&mut self.explicit_policy, policy_extensions.require_explicit),
            (&mut self.policy_mapping, policy_extensions.inhibit_mapping),
            (&mut self.any_policy, policy_extensions.inhibit_any),
        ];
        for (counter, limit) in counters_and_limits {
            if !is_self_issued && *counter > 0 {
                *counter -= 1;
            }
            // Like Go, ignore a negative limit.
            if let Some(limit) = limit.filter(|limit| *limit >= 0) {
                *counter = limit.min(*counter);
            }
        }
    }
}

/// Returns those policies of a certificate that its issuer's policies (`parent_level`) allow.
fn next_policy_level(
    parent_level: &PolicyLevel,
    policy_extensions: &PolicyExtensions,
    allows_any_policy: bool,
) -> PolicyLevel {
    let expected_policies: BTreeSet<&Policy> = parent_level.values().flatten().collect();
    let mut level = PolicyLevel::new();
    let mut add_policy = |policy: &Policy| {
        level.insert(policy.clone(), BTreeSet::from([policy.clone()]));
    };
    for policy in &policy_extensions.policies {
        let is_expected =
            expected_policies.contains(policy) || parent_level.contains_key(ANY_POLICY);
        if policy != ANY_POLICY && is_expected {
            add_policy(policy);
        }
    }
    if allows_any_policy && policy_extensions.policies.iter().any(|policy| policy == ANY_POLICY) {
        for policy in expected_policies {
            add_policy(policy);
        }
    }
    level
}

/// Applies a CA's mappings to the policies below it, or removes the mapped policies if mapping is
/// not allowed. Returns `false` if an applied mapping contains `anyPolicy`.
fn apply_policy_mappings(
    level: &mut PolicyLevel,
    policy_extensions: &PolicyExtensions,
    is_mapping_allowed: bool,
) -> bool {
    if !is_mapping_allowed {
        for (issuer, _) in &policy_extensions.mappings {
            level.remove(issuer);
        }
        return true;
    }

    let mut mapped_policies = PolicyLevel::new();
    for (issuer, subject) in &policy_extensions.mappings {
        if issuer == ANY_POLICY || subject == ANY_POLICY {
            return false;
        }
        mapped_policies.entry(issuer.clone()).or_default().insert(subject.clone());
    }

    let has_any_policy = level.contains_key(ANY_POLICY);
    mapped_policies.retain(|issuer, _| has_any_policy || level.contains_key(issuer));
    level.append(&mut mapped_policies);
    true
}
