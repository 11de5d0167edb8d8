//! Certificate policies (RFC 5280, 6.1, with RFC 9618).
//!
//! Programs here ask for no policy, so all are good. A chain is refused only where one of its own
//! CAs demands an explicit policy and the rest of the chain has none in common with it.

use std::collections::{BTreeMap, BTreeSet};

use der::asn1::AnyRef;
use der::{Tag, Tagged as _};

use crate::asn1::{PolicyConstraints, PolicyInformation, PolicyMapping, first, is_oid};
use crate::certificate::Certificate;

/// 2.5.29.32.0
const ANY: &[u8] = &[0x55, 0x1d, 32, 0];

type Policy = Vec<u8>;

/// Content of the four policy extensions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policies {
    policies: Vec<Policy>,
    /// Pairs of equivalent policies: one of the issuer and one of the subject.
    mappings: Vec<(Policy, Policy)>,
    /// Number of further certificates after which an explicit policy is required.
    require_explicit: Option<i64>,
    /// Number of further certificates after which mappings are ignored. `inhibit_any` is the number
    /// for the policy that stands for any.
    inhibit_mapping: Option<i64>,
    inhibit_any: Option<i64>,
}

impl Policies {
    pub(crate) fn take_policies(&mut self, value: &[u8]) -> Option<()> {
        let mut seen = BTreeSet::new();
        for information in first::<Vec<PolicyInformation<'_>>>(value)? {
            let policy = policy(information.policy)?;
            if !is_oid(&policy) || !seen.insert(policy.clone()) {
                return None;
            }
            self.policies.push(policy);
        }
        Some(())
    }

    pub(crate) fn take_mappings(&mut self, value: &[u8]) -> Option<()> {
        for PolicyMapping { of_issuer, of_subject } in first::<Vec<_>>(value)? {
            self.mappings.push((policy(of_issuer)?, policy(of_subject)?));
        }
        Some(())
    }

    pub(crate) fn take_constraints(&mut self, value: &[u8]) -> Option<()> {
        let PolicyConstraints { require_explicit, inhibit_mapping } = first(value)?;
        (self.require_explicit, self.inhibit_mapping) = (require_explicit, inhibit_mapping);
        Some(())
    }

    pub(crate) fn take_inhibit_any(&mut self, value: &[u8]) -> Option<()> {
        self.inhibit_any = Some(first(value)?);
        Some(())
    }
}

/// Returns the identifier of a policy, whose components may have any size, such as a UUID.
fn policy(id: AnyRef<'_>) -> Option<Policy> {
    (id.tag() == Tag::ObjectIdentifier).then(|| id.value().to_vec())
}

/// The valid policies at one depth of a chain, each with its equivalent policies one level below.
///
/// Go builds a graph instead. The paths between policies do not matter here, because any policy is
/// acceptable in the end.
type Level = BTreeMap<Policy, BTreeSet<Policy>>;

/// Returns whether a chain, from the leaf to the trusted CA, satisfies its own policy
/// constraints.
pub(crate) fn are_satisfied(chain: &[&Certificate]) -> bool {
    let Some((_, signed)) = chain.split_last().filter(|(_, signed)| !signed.is_empty()) else {
        return true;
    };
    let certificates = i64::try_from(signed.len()).unwrap_or(i64::MAX - 1);
    let mut allowances =
        Allowances { explicit: certificates + 1, mapping: certificates + 1, any: certificates + 1 };
    let mut level = Some(Level::from([(ANY.to_vec(), BTreeSet::from([ANY.to_vec()]))]));
    for (position, certificate) in signed.iter().enumerate().rev() {
        let own = &certificate.extensions.policies;
        let is_leaf = position == 0;
        let is_self_issued = certificate.issuer == certificate.subject;
        let takes_any = allowances.any > 0 || (!is_leaf && is_self_issued);
        level =
            level.filter(|_| !own.policies.is_empty()).map(|above| next(&above, own, takes_any));
        if allowances.explicit == 0 && level.is_none() {
            return false;
        }
        if is_leaf {
            break;
        }
        if let Some(level) = &mut level
            && !map(level, own, allowances.mapping > 0)
        {
            return false;
        }
        allowances.pass(own, is_self_issued);
    }
    let leaf = signed[0].extensions.policies.require_explicit;
    let demands = allowances.explicit <= 1 || leaf == Some(0);
    !demands || level.is_some_and(|level| !level.is_empty())
}

/// Number of further certificates for which each exception is still allowed.
struct Allowances {
    explicit: i64,
    mapping: i64,
    any: i64,
}

impl Allowances {
    fn pass(&mut self, own: &Policies, is_self_issued: bool) {
        let each = [
            (&mut self.explicit, own.require_explicit),
            (&mut self.mapping, own.inhibit_mapping),
            (&mut self.any, own.inhibit_any),
        ];
        for (left, wanted) in each {
            if !is_self_issued && *left > 0 {
                *left -= 1;
            }
            // Go ignores negative numbers.
            if let Some(wanted) = wanted.filter(|wanted| *wanted >= 0) {
                *left = wanted.min(*left);
            }
        }
    }
}

/// Returns the policies of a certificate that the level above allows.
fn next(above: &Level, own: &Policies, takes_any: bool) -> Level {
    let known: BTreeSet<&Policy> = above.values().flatten().collect();
    let mut level = Level::new();
    let mut add = |policy: &Policy| {
        level.insert(policy.clone(), BTreeSet::from([policy.clone()]));
    };
    let named = own.policies.iter().filter(|policy| *policy != ANY);
    named.filter(|policy| known.contains(policy) || above.contains_key(ANY)).for_each(&mut add);
    if takes_any && own.policies.iter().any(|policy| policy == ANY) {
        known.into_iter().for_each(add);
    }
    level
}

/// Applies a CA's mappings to the policies below it. Returns `false` if a mapping contains
/// the policy that stands for any.
fn map(level: &mut Level, own: &Policies, is_allowed: bool) -> bool {
    if !is_allowed {
        own.mappings.iter().for_each(|(issuer, _)| drop(level.remove(issuer)));
        return true;
    }
    let mut mapped = Level::new();
    for (issuer, subject) in &own.mappings {
        if issuer == ANY || subject == ANY {
            return false;
        }
        mapped.entry(issuer.clone()).or_default().insert(subject.clone());
    }
    let has_any = level.contains_key(ANY);
    mapped.retain(|issuer, _| has_any || level.contains_key(issuer));
    level.append(&mut mapped);
    true
}
