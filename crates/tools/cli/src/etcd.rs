//! The commands that `etcd` has beside the member itself, whose flags are in `mainstay-config`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::args::{Program, duration};

/// A replicated key-value store.
#[derive(Debug, Parser)]
#[command(name = "etcd")]
pub enum Etcd {
    /// Pass connections on to the members of a cluster.
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Answer clients in front of a cluster.
    #[command(subcommand)]
    GrpcProxy(GrpcProxyCommand),
}

impl Program for Etcd {}

/// The commands of `gateway`.
#[derive(Debug, Subcommand)]
pub enum GatewayCommand {
    /// Start the gateway.
    Start(Box<Gateway>),
}

/// The commands of `grpc-proxy`.
#[derive(Debug, Subcommand)]
pub enum GrpcProxyCommand {
    /// Start the gRPC proxy.
    Start(Box<GrpcProxy>),
}

/// The flags by which a gateway or a proxy finds the members.
#[derive(Args, Debug)]
pub struct Cluster {
    /// Members of the cluster, separated by commas.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// DNS domain whose SRV records name the members.
    #[arg(long, value_name = "DOMAIN", default_value = "")]
    pub discovery_srv: String,
    /// Ending of the service's name in those records.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub discovery_srv_name: String,
    /// Also accept members without TLS from DNS, unverified.
    #[arg(long)]
    pub insecure_discovery: bool,
}

/// Flags of `gateway start`.
#[derive(Args, Debug)]
pub struct Gateway {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// Where the members are.
    #[command(flatten)]
    pub cluster: Cluster,
    /// CAs that the certificates of members from DNS must come from.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub trusted_ca_file: PathBuf,
    /// How long a member that did not answer is left alone.
    #[arg(long, value_name = "DURATION", default_value = "1m0s", value_parser = duration)]
    pub retry_delay: Duration,
}

/// Flags of `grpc-proxy start`.
#[derive(Args, Debug)]
pub struct GrpcProxy {
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub listen_addr: String,
    /// URL for health and metrics alone, in addition to --listen-addr.
    #[arg(long, value_name = "URL", default_value = "")]
    pub metrics_addr: String,
    /// Address of the proxy in the member list for clients; empty lists the real members.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub advertise_client_url: String,
    /// Where the members are.
    #[command(flatten)]
    pub cluster: Cluster,
    /// How often the cluster is asked for its members.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration)]
    pub endpoints_auto_sync_interval: Duration,
    /// CAs that the members' certificates must come from.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cacert: PathBuf,
    /// Certificate that is presented to members; it must have no common name.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cert: PathBuf,
    /// Key of that certificate.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub key: PathBuf,
    /// Accept any certificate of a member (for tests only).
    #[arg(long)]
    pub insecure_skip_tls_verify: bool,
    /// How often members are pinged; 0 never.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration)]
    pub dial_keepalive_time: Duration,
    /// Timeout of a ping to a member.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration)]
    pub dial_keepalive_timeout: Duration,
    /// Ping members also while no call is running.
    #[arg(long)]
    pub permit_without_stream: bool,
    /// Longest message that is sent to a member.
    #[arg(long, value_name = "N", default_value = "1572864")]
    pub max_send_bytes: i64,
    /// Longest message that is accepted from a member.
    #[arg(long, value_name = "N", default_value = "2147483647")]
    pub max_recv_bytes: i64,
    /// Prefix of the keys that clients see; they see no others.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub namespace: String,
    /// Key below which proxies register; the same for all of them.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub resolver_prefix: String,
    /// Seconds that a proxy that has died is still registered.
    #[arg(long, value_name = "N", default_value = "0")]
    pub resolver_ttl: i64,
    /// Certificate that is presented to clients.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub cert_file: PathBuf,
    /// Key of that certificate.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub key_file: PathBuf,
    /// CAs that clients' certificates must come from.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub trusted_ca_file: PathBuf,
    /// List of clients' certificates that are revoked.
    #[arg(long, value_name = "FILE", default_value = "")]
    pub client_crl_file: PathBuf,
    /// Encrypt with a certificate that the proxy makes for itself.
    #[arg(long)]
    pub auto_tls: bool,
    /// Years for which the self-signed certificate is valid.
    #[arg(long, value_name = "N", default_value = "1")]
    pub self_signed_cert_validity: u64,
    /// Directory of the self-signed certificate.
    #[arg(long, value_name = "DIR", default_value = "default.proxy")]
    pub data_dir: PathBuf,
    /// Cipher suites of TLS 1.2, separated by commas.
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub listen_cipher_suites: Vec<String>,
    /// Lowest version: TLS1.2 or TLS1.3.
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub tls_min_version: String,
    /// Highest version: TLS1.2 or TLS1.3.
    #[arg(long, value_name = "VERSION", default_value = "")]
    pub tls_max_version: String,
    /// Ignored; clients may ping as often as they like.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub grpc_keepalive_min_time: Duration,
    /// How often clients are pinged; 0 never.
    #[arg(long, value_name = "DURATION", default_value = "2h0m0s", value_parser = duration)]
    pub grpc_keepalive_interval: Duration,
    /// Timeout of a ping to a client.
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = duration)]
    pub grpc_keepalive_timeout: Duration,
    /// Calls at a time over one connection.
    #[arg(long, value_name = "N", default_value = "4294967295")]
    pub max_concurrent_streams: u64,
    /// Other values for the limits in docs/limits.md, as NAME=NUMBER with commas between.
    #[arg(long, value_name = "LIST", default_value = "")]
    pub limits: String,
    /// Answer no read with an older state than one before.
    #[arg(long)]
    pub experimental_serializable_ordering: bool,
    /// Not part of this release.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    pub experimental_leasing_prefix: String,
    /// Log each call.
    #[arg(long)]
    pub experimental_enable_grpc_logging: bool,
    /// Ignored; there are no profiles.
    #[arg(long)]
    pub enable_pprof: bool,
    /// Log more.
    #[arg(long)]
    pub debug: bool,
}
