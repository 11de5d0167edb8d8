//! The tables of the commands that `etcd` has beside the member itself.
//!
//! `xtask/src/packages/tables.rs` generates man pages and shell completions from the same tables.

use mainstay_cli::args::{Command, Flag, Program};

/// The command `etcd gateway`.
pub(crate) const GATEWAY: &Program = &Program {
    name: "etcd",
    about: "a member of a cluster, or with a command a gateway or a gRPC proxy",
    commands: &[
        Command::new(
            "gateway start",
            "",
            "pass connections on to the members of a cluster",
            GATEWAY_FLAGS,
        ),
        Command::new("help", "", "this text", &[]),
    ],
    groups: &[Command::group("gateway")],
    global: &[],
};

const GATEWAY_FLAGS: &[Flag] = &[
    Flag::text("listen-addr", "127.0.0.1:23790", "address to listen on"),
    Flag::list("endpoints", "127.0.0.1:2379", "members of the cluster, separated by commas"),
    Flag::text("discovery-srv", "", "DNS domain whose SRV records name the members"),
    Flag::text("discovery-srv-name", "", "ending of the service's name in those records"),
    Flag::bool("insecure-discovery", "also accept members without TLS from DNS, unverified"),
    Flag::bytes(
        "trusted-ca-file",
        "",
        "authorities that the certificates of members from DNS must come from",
    ),
    Flag::time("retry-delay", "1m0s", "how long a member that did not answer is left alone"),
];

/// The command `etcd grpc-proxy`.
pub(crate) const GRPC_PROXY: &Program = &Program {
    name: "etcd",
    about: "a member of a cluster, or with a command a gateway or a gRPC proxy",
    commands: &[
        Command::new(
            "grpc-proxy start",
            "",
            "answer clients in front of a cluster",
            GRPC_PROXY_FLAGS,
        ),
        Command::new("help", "", "this text", &[]),
    ],
    groups: &[Command::group("grpc-proxy")],
    global: &[],
};

const GRPC_PROXY_FLAGS: &[Flag] = &[
    Flag::text("listen-addr", "127.0.0.1:23790", "address to listen on"),
    Flag::text(
        "metrics-addr",
        "",
        "URL for health and metrics alone, in addition to --listen-addr",
    ),
    Flag::text(
        "advertise-client-url",
        "127.0.0.1:23790",
        "address of the proxy in the member list for clients; empty lists the real members",
    ),
    // The cluster.
    Flag::list("endpoints", "127.0.0.1:2379", "members of the cluster, separated by commas"),
    Flag::time(
        "endpoints-auto-sync-interval",
        "0s",
        "how often the cluster is asked for its members",
    ),
    Flag::text("discovery-srv", "", "DNS domain whose SRV records name the members"),
    Flag::text("discovery-srv-name", "", "ending of the service's name in those records"),
    Flag::bool("insecure-discovery", "also accept members without TLS from DNS, unverified"),
    Flag::bytes("cacert", "", "authorities that the members' certificates must come from"),
    Flag::bytes("cert", "", "certificate that is shown to members; it must have no common name"),
    Flag::bytes("key", "", "its key"),
    Flag::bool("insecure-skip-tls-verify", "take any certificate of a member (for tests only)"),
    Flag::time("dial-keepalive-time", "0s", "how often members are pinged; 0 never"),
    Flag::time("dial-keepalive-timeout", "20s", "timeout of a ping to a member"),
    Flag::bool("permit-without-stream", "ping members also while no call is running"),
    Flag::int("max-send-bytes", "longest message that is sent to a member").or("1572864"),
    Flag::int("max-recv-bytes", "longest message that is accepted from a member").or("2147483647"),
    // Clients.
    Flag::text("namespace", "", "prefix of the keys that clients see; they see no others"),
    Flag::text("resolver-prefix", "", "key below which proxies register; the same for all of them"),
    Flag::int("resolver-ttl", "seconds that a proxy that has died is still registered"),
    Flag::bytes("cert-file", "", "certificate that is shown to clients"),
    Flag::bytes("key-file", "", "its key"),
    Flag::bytes("trusted-ca-file", "", "authorities that clients' certificates must come from"),
    Flag::bytes("client-crl-file", "", "list of clients' certificates that are revoked"),
    Flag::bool("auto-tls", "encrypt with a certificate that the proxy makes for itself"),
    Flag::uint(
        "self-signed-cert-validity",
        "1",
        "years for which the self-signed certificate is valid",
    ),
    Flag::bytes("data-dir", "default.proxy", "directory of the self-signed certificate"),
    Flag::list("listen-cipher-suites", "", "cipher suites of TLS 1.2, separated by commas"),
    Flag::text("tls-min-version", "TLS1.2", "lowest version: TLS1.2 or TLS1.3"),
    Flag::text("tls-max-version", "", "highest version: TLS1.2 or TLS1.3"),
    Flag::time("grpc-keepalive-min-time", "5s", "ignored; clients may ping as often as they like"),
    Flag::time("grpc-keepalive-interval", "2h0m0s", "how often clients are pinged; 0 never"),
    Flag::time("grpc-keepalive-timeout", "20s", "timeout of a ping to a client"),
    Flag::uint("max-concurrent-streams", "4294967295", "calls at a time over one connection"),
    Flag::text("limits", "", "other values for the limits in docs/limits.md, as NAME=NUMBER,..."),
    // The rest.
    Flag::bool(
        "experimental-serializable-ordering",
        "answer no read with an older state than one before",
    ),
    Flag::text("experimental-leasing-prefix", "", "not part of this release"),
    Flag::bool("experimental-enable-grpc-logging", "log each call"),
    Flag::bool("enable-pprof", "ignored; there are no profiles"),
    Flag::bool("debug", "log more"),
];
