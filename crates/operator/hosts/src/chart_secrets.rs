//! The `create-secret` command generates one of the Helm chart's Secrets inside the cluster.
//!
//! `helm template` cannot see which Secrets exist, so any value that it generated would replace the
//! previous one. The chart renders a Job with this command instead.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client, Config};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use tracing::{error, info};

const CERTIFICATE_VALIDITY: Duration = Duration::from_hours(3650 * 24);

/// Arguments of `create-secret`.
#[derive(Clone, Debug, clap::Args)]
pub struct CreateSecretArgs {
    /// Name of the Secret, in the pod's namespace.
    name: String,
    #[command(subcommand)]
    content: SecretContent,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum SecretContent {
    /// A random password, as etcd-root-password.
    ///
    /// Example: `mainstay-operator create-secret etcd-root password`
    Password,
    /// An RSA key that signs JWTs, as jwt-token.pem.
    ///
    /// Example: `mainstay-operator create-secret etcd-jwt token`
    Token,
    /// A certificate from a new CA, as tls.crt, tls.key and ca.crt.
    ///
    /// Example: `mainstay-operator create-secret etcd-tls certificate etcd.default.svc 127.0.0.1`
    Certificate {
        /// Host names and IP addresses for which the certificate is valid.
        #[arg(required = true)]
        hosts: Vec<String>,
    },
}

/// Creates the Secret, unless it exists.
pub(crate) fn run(args: &CreateSecretArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(create_secret(args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!("cannot create the Secret {}: {error:#}", args.name);
            ExitCode::FAILURE
        }
    }
}

async fn create_secret(CreateSecretArgs { name, content }: &CreateSecretArgs) -> Result<()> {
    let config = Config::incluster().context("this command needs the service account of a pod")?;
    let api = Api::<Secret>::default_namespaced(Client::try_from(config)?);

    let (secret_type, data) = match content {
        SecretContent::Password => {
            let mut bytes = [0; 16];
            aws_lc_rs::rand::fill(&mut bytes)?;
            ("Opaque", BTreeMap::from([("etcd-root-password".into(), hex::encode(bytes))]))
        }
        SecretContent::Token => {
            let key = KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256)?;
            ("Opaque", BTreeMap::from([("jwt-token.pem".into(), key.serialize_pem())]))
        }
        SecretContent::Certificate { hosts } => {
            ("kubernetes.io/tls", generate_certificate(name, hosts)?)
        }
    };

    // The Secret has no labels, because Argo CD prunes unknown objects with the release's labels.
    let secret = Secret {
        metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
        type_: Some(secret_type.into()),
        string_data: Some(data),
        ..Secret::default()
    };
    match api.create(&PostParams::default(), &secret).await {
        Ok(_) => info!("created the Secret {name}"),
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => {
            info!("the Secret {name} already exists");
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Returns the files of a TLS Secret. The CA's key is discarded.
fn generate_certificate(name: &str, hosts: &[String]) -> Result<BTreeMap<String, String>> {
    let expiry = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed()? + CERTIFICATE_VALIDITY;

    let mut ca_params = CertificateParams::default();
    ca_params.distinguished_name.push(DnType::CommonName, "etcd-ca");
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca_params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    ca_params.not_after = expiry;
    let ca =
        CertifiedIssuer::self_signed(ca_params, KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)?;

    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    params.not_after = expiry;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.signed_by(&key, &ca)?;

    Ok(BTreeMap::from([
        ("ca.crt".into(), ca.pem()),
        ("tls.crt".into(), certificate.pem()),
        ("tls.key".into(), key.serialize_pem()),
    ]))
}
