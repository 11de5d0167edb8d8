//! The subcommands and exit codes of `etcd`. The server's own flags are in `mainstay-config`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::args::{CliDefinition, parse_duration_flag};

/// A replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "etcd")]
pub enum EtcdCommand {
    /// Forward TCP connections to the members of a cluster.
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Run a gRPC proxy in front of a cluster.
    #[command(subcommand)]
    GrpcProxy(GrpcProxyCommand),
}

impl CliDefinition for EtcdCommand {
    fn lists_mut(&mut self) -> Vec<&mut Vec<String>> {
        match self {
            EtcdCommand::Gateway(GatewayCommand::Start(args)) => vec![&mut args.cluster.endpoints],
            EtcdCommand::GrpcProxy(GrpcProxyCommand::Start(args)) => {
                vec![&mut args.cluster.endpoints, &mut args.listen_cipher_suites]
            }
        }
    }
}

/// The subcommands of `gateway`.
#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Start the gateway.
    Start(Box<GatewayArgs>),
}

/// The subcommands of `grpc-proxy`.
#[derive(Debug, Subcommand)]
pub enum GrpcProxyCommand {
    /// Start the gRPC proxy.
    Start(Box<GrpcProxyArgs>),
}

/// Flags that control how the gateway or the gRPC proxy discovers the cluster members.
#[derive(Args, Debug)]
pub struct ClusterDiscoveryArgs {
    /// Comma-separated endpoints of the cluster.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// DNS domain whose SRV records list the members.
    #[arg(long, value_name = "DOMAIN", default_value = "")]
    pub discovery_srv: String,
    /// Suffix of the service name in the SRV records.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub discovery_srv_name: String,
    /// Also accept insecure (non-TLS, unverified) endpoints from DNS discovery.
    #[arg(long)]
    pub insecure_discovery: bool,
}

/// Flags of `gateway start`.
#[derive(Args, Debug)]
pub struct GatewayArgs {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// How to discover the cluster members.
    #[command(flatten)]
    pub cluster: ClusterDiscoveryArgs,
    /// CA file for verifying the certificates of members discovered through DNS.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub trusted_ca_file: PathBuf,
    /// Delay before retrying a member that did not respond.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1m0s",
        value_parser = parse_duration_flag
    )]
    pub retry_delay: Duration,
}

/// Flags of `grpc-proxy start`.
#[derive(Args, Debug)]
pub struct GrpcProxyArgs {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Additional URL that serves only health and metrics, besides --listen-addr.
    #[arg(long, value_name = "URL", default_value = "")]
    pub metrics_addr: String,
    /// Address of the proxy to advertise to clients in the member list; if empty, the real members
    /// are listed.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub advertise_client_url: String,
    /// How to discover the cluster members.
    #[command(flatten)]
    pub cluster: ClusterDiscoveryArgs,
    /// Interval at which the member list is refreshed from the cluster.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration_flag)]
    pub endpoints_auto_sync_interval: Duration,
    /// CA file for verifying the members' certificates.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cacert: PathBuf,
    /// Client certificate to present to members; it must not have a common name.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cert: PathBuf,
    /// Private key of that certificate.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub key: PathBuf,
    /// Skip verification of the members' certificates (for testing only).
    #[arg(long)]
    pub insecure_skip_tls_verify: bool,
    /// Interval between keepalive pings to members; 0 disables them.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration_flag)]
    pub dial_keepalive_time: Duration,
    /// Timeout for a keepalive ping to a member.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration_flag)]
    pub dial_keepalive_timeout: Duration,
    /// Ping members even when there are no active calls.
    #[arg(long)]
    pub permit_without_stream: bool,
    /// Maximum size of a message sent to a member.
    #[arg(long, value_name = "N", default_value = "1572864")]
    pub max_send_bytes: i64,
    /// Maximum size of a message received from a member.
    #[arg(long, value_name = "N", default_value = "2147483647")]
    pub max_recv_bytes: i64,
    /// Key prefix to which all client requests are confined.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub namespace: String,
    /// Key prefix under which proxies register; must be the same for all of them.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub resolver_prefix: String,
    /// TTL of the proxy's registration, in seconds.
    #[arg(long, value_name = "N", default_value = "0")]
    pub resolver_ttl: i64,
    /// Server certificate to present to clients.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cert_file: PathBuf,
    /// Private key of that certificate.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub key_file: PathBuf,
    /// CA file for verifying client certificates.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub trusted_ca_file: PathBuf,
    /// Certificate revocation list for client certificates.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub client_crl_file: PathBuf,
    /// Serve TLS with a generated self-signed certificate.
    #[arg(long)]
    pub auto_tls: bool,
    /// Validity of the self-signed certificate, in years.
    #[arg(long, value_name = "N", default_value = "1")]
    pub self_signed_cert_validity: u64,
    /// Directory of the self-signed certificate.
    #[arg(long, value_name = "DIR", default_value = "default.proxy")]
    pub data_dir: PathBuf,
    /// Comma-separated cipher suites for TLS 1.2.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub listen_cipher_suites: Vec<String>,
    /// Minimum TLS version: TLS1.2 or TLS1.3.
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Maximum TLS version: TLS1.2 or TLS1.3.
    #[arg(long, value_name = "VERSION", default_value = "")]
    pub tls_max_version: String,
    /// Ignored; clients may ping as often as they like.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_duration_flag)]
    pub grpc_keepalive_min_time: Duration,
    /// Interval between keepalive pings to clients; 0 disables them.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "2h0m0s",
        value_parser = parse_duration_flag
    )]
    pub grpc_keepalive_interval: Duration,
    /// Timeout for a keepalive ping to a client.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_duration_flag)]
    pub grpc_keepalive_timeout: Duration,
    /// Maximum number of concurrent calls per connection.
    #[arg(long, value_name = "N", default_value = "4294967295")]
    pub max_concurrent_streams: u64,
    /// Overrides for the limits in docs/reference/limits.md, as comma-separated NAME=NUMBER pairs.
    #[arg(long, value_name = "LIST", default_value = "")]
    pub limits: String,
    /// Never serve a read from an older revision than a previous read.
    #[arg(long)]
    pub experimental_serializable_ordering: bool,
    /// Not supported in this release.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub experimental_leasing_prefix: String,
    /// Log each call.
    #[arg(long)]
    pub experimental_enable_grpc_logging: bool,
    /// Ignored; profiling is not supported.
    #[arg(long)]
    pub enable_pprof: bool,
    /// Enable debug logging.
    #[arg(long)]
    pub debug: bool,
}

/// Exit code of a member whose data is damaged or incomplete and could not be repaired. Replace
/// the member if the others still have a quorum. This is `EX_DATAERR` from `sysexits.h`.
pub const EXIT_REPLACE: u8 = 65;

/// Exit code of a member whose committed entries conflict with the leader's. The member may hold
/// the only copy of acknowledged writes, so an administrator must intervene. This is `EX_PROTOCOL`
/// from `sysexits.h`.
pub const EXIT_DIVERGED: u8 = 76;
