//! The commands and flags of `etcdctl`.
//!
//! Each command checks the number of its positional arguments itself instead of leaving it to
//! clap, because upstream etcdctl reports a wrong number with a separate exit code.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::args::{CliDefinition, CompletionCommand, ExtraArgs, parse_duration_flag};
use crate::etcdutl::{SnapshotFileArgs, SnapshotRestoreArgs};

/// A command-line client for etcd.
#[derive(Debug, Parser)]
#[command(name = "etcdctl")]
#[command(
    after_help = "Every global option is also a variable, such as ETCDCTL_DIAL_TIMEOUT for --dial-timeout."
)]
pub struct EtcdctlArgs {
    /// The selected command.
    #[command(subcommand)]
    pub command: EtcdctlCommand,
    /// Flags that every command accepts.
    #[command(flatten, next_help_heading = "Global options")]
    pub global: GlobalArgs,
}

impl CliDefinition for EtcdctlArgs {
    const MAINSTAY_ONLY_COMMANDS: &[&str] = &[
        "upgrade",
        "archive",
        "snapshot status",
        "snapshot restore",
        "show",
        "history",
        "diff",
        "du",
        "top",
        "slow",
        "events",
        "doctor",
        "console",
        "settings",
        "trial",
    ];

    fn lists_mut(&mut self) -> Vec<&mut Vec<String>> {
        vec![&mut self.global.endpoints]
    }
}

/// Flags that every `etcdctl` command accepts.
#[derive(Args, Clone, Debug)]
pub struct GlobalArgs {
    /// Comma-separated etcd endpoints.
    #[arg(
        long,
        global = true,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub endpoints: Vec<String>,
    /// Use the endpoint, the certificates and the archive of a kubeadm host.
    #[arg(long, global = true)]
    pub kubeadm: bool,
    /// Log the client's actions to standard error.
    #[arg(long, global = true)]
    pub debug: bool,
    /// Output format: fields, json, protobuf, simple or table.
    #[arg(short = 'w', long, global = true, value_name = "FORM", default_value = "simple")]
    pub write_out: String,
    /// Print byte strings as hexadecimal.
    #[arg(long, global = true)]
    pub hex: bool,
    /// Timeout for a connection attempt.
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "2s",
        value_parser = parse_duration_flag
    )]
    pub dial_timeout: Duration,
    /// Timeout for short-running commands.
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "5s",
        value_parser = parse_duration_flag
    )]
    pub command_timeout: Duration,
    /// Idle time before a keepalive probe is sent.
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "2s",
        value_parser = parse_duration_flag
    )]
    pub keepalive_time: Duration,
    /// Timeout for a keepalive probe.
    #[arg(
        long,
        global = true,
        value_name = "DURATION",
        default_value = "6s",
        value_parser = parse_duration_flag
    )]
    pub keepalive_timeout: Duration,
    /// Maximum request size in bytes (0: 2 MiB).
    #[arg(long, global = true, value_name = "N", default_value = "0")]
    pub max_request_bytes: i64,
    /// Maximum response size in bytes (0: 2 GiB).
    #[arg(long, global = true, value_name = "N", default_value = "0")]
    pub max_recv_bytes: i64,
    /// Disable TLS unless certificates are specified (default true).
    #[arg(long, global = true, default_value = "true")]
    pub insecure_transport: bool,
    /// Accept cleartext endpoints from discovery (default true).
    #[arg(long, global = true, default_value = "true")]
    pub insecure_discovery: bool,
    /// Skip verification of the server certificate (for testing only).
    #[arg(long, global = true)]
    pub insecure_skip_tls_verify: bool,
    /// Client certificate file (PEM).
    #[arg(long, global = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key file of the client certificate (PEM).
    #[arg(long, global = true, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// CA file for verifying the server certificate (PEM).
    #[arg(long, global = true, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// A JWT to authenticate with.
    #[arg(long, global = true, value_name = "JWT", default_value = "")]
    pub auth_jwt_token: String,
    /// User name, or name:password.
    #[arg(long, global = true, value_name = "NAME", default_value = "")]
    pub user: String,
    /// Password, if --user contains only a name.
    #[arg(long, global = true, value_name = "TEXT", default_value = "")]
    pub password: String,
    /// Domain whose SRV records list the endpoints.
    #[arg(short = 'd', long, global = true, value_name = "DOMAIN", default_value = "")]
    pub discovery_srv: String,
    /// Service name to query with --discovery-srv.
    #[arg(long, global = true, value_name = "NAME", default_value = "")]
    pub discovery_srv_name: String,
}

/// The subcommands of `etcdctl`.
#[derive(Debug, Subcommand)]
pub enum EtcdctlCommand {
    /// Read keys.
    Get(GetArgs),
    /// Write a key.
    Put(PutArgs),
    /// Delete keys.
    Del(DelArgs),
    /// Run one transaction from standard input.
    Txn(TxnArgs),
    /// Discard the history before a revision.
    Compaction(CompactionArgs),
    /// Watch keys for changes.
    Watch(WatchArgs),
    /// Grant, renew and revoke leases.
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Hold a lock until stopped, or while a command runs.
    Lock(LockArgs),
    /// Campaign in a leader election and lead until stopped, or observe the election.
    Elect(ElectArgs),
    /// Add, remove and list members.
    #[command(subcommand)]
    Member(MemberCommand),
    /// Transfer leadership to another member.
    MoveLeader(MemberIdArgs),
    /// Downgrade the cluster version.
    #[command(subcommand)]
    Downgrade(DowngradeCommand),
    /// Upgrade the cluster version.
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Query the state of each endpoint.
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// List and disarm alarms.
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Enable and disable authentication.
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manage users.
    #[command(subcommand)]
    User(UserCommand),
    /// Manage roles and their permissions.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Defragment the members' databases to release unused space.
    Defrag(DefragArgs),
    /// Save a snapshot.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Read, verify and restore a continuous backup, and recover keys from it.
    #[command(subcommand)]
    Archive(crate::archive::ArchiveCommand),
    /// Commands for inspecting the cluster's contents and activity.
    #[command(flatten)]
    Insight(crate::insight::InsightCommand),
    /// Show what a restore would change. Exit code 0: nothing, 1: something, 2: could not compare.
    ///
    /// Example: `etcdctl diff etcd.db --namespace shop`
    Diff(crate::diff::DiffArgs),
    /// Test Mainstay on a private copy of a running cluster, without writing to the cluster.
    ///
    /// Example: `etcdctl trial --config /etc/default/etcd --duration 10m`
    Trial(TrialArgs),
    /// Mirror keys to another cluster.
    MakeMirror(MakeMirrorArgs),
    /// Measure the cluster under load.
    #[command(subcommand)]
    Check(CheckCommand),
    /// Print a script for shell completion.
    #[command(subcommand)]
    Completion(CompletionCommand),
    /// Print the etcdctl and API versions.
    Version,
    /// Print the flags that every command accepts.
    Options,
}

/// Arguments of `trial`.
#[derive(Args, Debug)]
pub struct TrialArgs {
    /// The member's pod manifest, systemd unit, environment file or configuration file (default
    /// with --kubeadm: etcd.yaml).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// How long to follow the cluster; 0 means until interrupted.
    #[arg(long, default_value = "2m", value_parser = parse_duration_flag)]
    pub duration: Duration,
    /// Interval between comparisons, each of which reads all keys once.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration_flag)]
    pub compare_every: Duration,
    /// Also compare the history with HashKV. This pauses etcd's writes, so it is refused for a
    /// database above 64 MiB.
    #[arg(long)]
    pub hash: bool,
    /// Where to create the private directory, preferably on a different disk than etcd's.
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    pub dir: PathBuf,
    /// Memory limit of this command and its private member together.
    #[arg(long, value_name = "SIZE", default_value = "1GiB")]
    pub memory: String,
    /// Path of Mainstay's etcd binary (default: the one next to this binary).
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Path of an upstream etcd binary, to measure its startup time on the same copy.
    #[arg(long, value_name = "FILE")]
    pub upstream: Option<PathBuf>,
}

/// Arguments of `get`.
#[derive(Args, Debug)]
pub struct GetArgs {
    /// The keys to read.
    #[command(flatten)]
    pub range: KeyRangeArgs,
    /// Linearizable (l) or serializable (s).
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub consistency: String,
    /// ASCEND or DESCEND.
    #[arg(long, value_name = "ORDER", default_value = "")]
    pub order: String,
    /// CREATE, KEY, MODIFY, VALUE or VERSION.
    #[arg(long, value_name = "FIELD", default_value = "")]
    pub sort_by: String,
    /// Maximum number of keys to return.
    #[arg(long, value_name = "N", default_value = "0")]
    pub limit: i64,
    /// Read at this revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
    /// Return only the keys.
    #[arg(long)]
    pub keys_only: bool,
    /// Return only the count.
    #[arg(long)]
    pub count_only: bool,
    /// Print only values.
    #[arg(long)]
    pub print_value_only: bool,
    /// Minimum create revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub min_create_rev: i64,
    /// Maximum create revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub max_create_rev: i64,
    /// Minimum modification revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub min_mod_rev: i64,
    /// Maximum modification revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub max_mod_rev: i64,
    /// Receive the response as a stream of chunks.
    #[arg(long)]
    pub stream: bool,
}

/// Arguments that select a key or a range of keys.
#[derive(Args, Debug)]
pub struct KeyRangeArgs {
    /// A key, or the start and the exclusive end of a range.
    #[arg(value_names = ["KEY", "RANGE_END"])]
    pub args: Vec<OsString>,
    /// All keys with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// All keys greater than or equal to this one, in byte order.
    #[arg(long)]
    pub from_key: bool,
}

/// Arguments of `put`.
#[derive(Args, Debug)]
pub struct PutArgs {
    /// Key and value. If the value is omitted, it is read from standard input.
    #[arg(value_names = ["KEY", "VALUE"])]
    pub args: Vec<OsString>,
    /// Attach the key to this lease, in hexadecimal.
    #[arg(long, value_name = "ID", default_value = "0")]
    pub lease: String,
    /// Also print the previous key-value pair.
    #[arg(long)]
    pub prev_kv: bool,
    /// Keep the value, change the lease.
    #[arg(long)]
    pub ignore_value: bool,
    /// Keep the lease, change the value.
    #[arg(long)]
    pub ignore_lease: bool,
}

/// Arguments of `del`.
#[derive(Args, Debug)]
pub struct DelArgs {
    /// The keys to delete.
    #[command(flatten)]
    pub keys: KeyRangeArgs,
    /// Also print the deleted key-value pairs.
    #[arg(long)]
    pub prev_kv: bool,
    /// The second argument is the end of a range.
    #[arg(long)]
    pub range: bool,
}

/// Arguments of `txn`.
#[derive(Args, Debug)]
pub struct TxnArgs {
    /// This command accepts no arguments.
    #[command(flatten)]
    pub extra: ExtraArgs,
    /// Prompt for each part.
    #[arg(short = 'i', long)]
    pub interactive: bool,
}

/// Arguments of `compaction`.
#[derive(Args, Debug)]
pub struct CompactionArgs {
    /// The oldest revision to keep.
    #[arg(value_name = "REVISION")]
    pub args: Vec<OsString>,
    /// Wait until the old revisions are physically removed from the database.
    #[arg(long)]
    pub physical: bool,
}

/// Arguments of `watch`, also in a line of `watch -i`.
#[derive(Parser, Debug)]
pub struct WatchArgs {
    /// A key, or the start and the exclusive end of a range.
    #[arg(value_names = ["KEY", "RANGE_END"])]
    pub args: Vec<OsString>,
    /// A command to run for each event.
    #[arg(last = true)]
    pub command: Vec<OsString>,
    /// Read watches from standard input.
    #[arg(short = 'i', long)]
    pub interactive: bool,
    /// All keys with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// Start at this revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
    /// Also print the previous key-value pairs.
    #[arg(long)]
    pub prev_kv: bool,
    /// Request periodic progress notifications.
    #[arg(long)]
    pub progress_notify: bool,
}

impl CliDefinition for WatchArgs {}

/// The subcommands of `lease`.
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Grant a lease.
    Grant(LeaseGrantArgs),
    /// Revoke a lease and delete its keys.
    Revoke(LeaseIdArgs),
    /// Print the remaining TTL of a lease.
    Timetolive(LeaseTimeToLiveArgs),
    /// List all leases.
    List,
    /// Renew a lease until stopped.
    KeepAlive(LeaseKeepAliveArgs),
}

/// Arguments of `lease grant`.
#[derive(Args, Debug)]
pub struct LeaseGrantArgs {
    /// Time to live, in seconds.
    #[arg(value_name = "TTL")]
    pub args: Vec<OsString>,
}

/// The positional lease ID argument.
#[derive(Args, Debug)]
pub struct LeaseIdArgs {
    /// ID of the lease, in hexadecimal.
    #[arg(value_name = "LEASE")]
    pub args: Vec<OsString>,
}

/// Arguments of `lease timetolive`.
#[derive(Args, Debug)]
pub struct LeaseTimeToLiveArgs {
    /// The lease to query.
    #[command(flatten)]
    pub lease: LeaseIdArgs,
    /// Also print the keys of the lease.
    #[arg(long)]
    pub keys: bool,
}

/// Arguments of `lease keep-alive`.
#[derive(Args, Debug)]
pub struct LeaseKeepAliveArgs {
    /// The lease to renew.
    #[command(flatten)]
    pub lease: LeaseIdArgs,
    /// Renew the lease once.
    #[arg(long)]
    pub once: bool,
}

/// Arguments of `lock`.
#[derive(Args, Debug)]
pub struct LockArgs {
    /// Name of the lock, and optionally a command with its arguments.
    #[arg(value_names = ["NAME", "COMMAND"])]
    pub args: Vec<OsString>,
    /// TTL of the lock's lease, in seconds.
    #[arg(long, value_name = "N", default_value = "10")]
    pub ttl: i64,
}

/// Arguments of `elect`.
#[derive(Args, Debug)]
pub struct ElectArgs {
    /// Name of the election, and the value to announce as its leader.
    #[arg(value_names = ["NAME", "PROPOSAL"])]
    pub args: Vec<OsString>,
    /// Print each leader.
    #[arg(short = 'l', long)]
    pub listen: bool,
}

/// The subcommands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Add a member to the cluster.
    Add(MemberAddArgs),
    /// Permanently remove a member from the cluster.
    Remove(MemberIdArgs),
    /// Update the peer URLs of a member.
    Update(MemberUpdateArgs),
    /// Promote a learner to a voting member.
    Promote(MemberIdArgs),
    /// List the members of the cluster.
    List(MemberListArgs),
}

/// Arguments of `member add`.
#[derive(Args, Debug)]
pub struct MemberAddArgs {
    /// Name of the new member.
    #[arg(value_name = "NAME")]
    pub args: Vec<OsString>,
    /// Peer URLs of the member, separated by commas.
    #[arg(long, value_name = "URLS", default_value = "")]
    pub peer_urls: String,
    /// Add the member as a learner, which does not vote until it is promoted.
    #[arg(long)]
    pub learner: bool,
    /// Add a learner, wait until it is in sync, and promote it.
    #[arg(long)]
    pub promote_when_ready: bool,
}

/// The positional member ID argument.
#[derive(Args, Debug)]
pub struct MemberIdArgs {
    /// ID of the member, in hexadecimal.
    #[arg(value_name = "MEMBER")]
    pub args: Vec<OsString>,
}

/// Arguments of `member update`.
#[derive(Args, Debug)]
pub struct MemberUpdateArgs {
    /// The member to update.
    #[command(flatten)]
    pub member: MemberIdArgs,
    /// Peer URLs of the member, separated by commas.
    #[arg(long, value_name = "URLS", default_value = "")]
    pub peer_urls: String,
}

/// Arguments of `member list`.
#[derive(Args, Debug)]
pub struct MemberListArgs {
    /// Linearizable (l) or serializable (s).
    #[arg(long, value_name = "l|s", default_value = "l")]
    pub consistency: String,
}

/// The subcommands of `downgrade`.
#[derive(Debug, Subcommand)]
pub enum DowngradeCommand {
    /// Check whether the cluster could be downgraded.
    Validate(TargetVersionArgs),
    /// Start a downgrade of the cluster.
    Enable(TargetVersionArgs),
    /// Cancel the downgrade in progress.
    Cancel,
}

/// Arguments of `downgrade validate` and `downgrade enable`.
#[derive(Args, Debug)]
pub struct TargetVersionArgs {
    /// The target version, as X.Y.
    #[arg(value_name = "VERSION")]
    pub args: Vec<OsString>,
}

/// The subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Print the members' versions and anything that blocks an upgrade.
    ///
    /// Example: `etcdctl upgrade status`
    Status,
    /// Raise the cluster version to the version that the members run.
    ///
    /// Example: `etcdctl upgrade finalize`
    Finalize,
}

/// The subcommands of `endpoint`.
#[derive(Debug, Subcommand)]
pub enum EndpointCommand {
    /// Check whether the endpoints are healthy.
    Health(EndpointSelectionArgs),
    /// Print the status of each endpoint.
    Status(EndpointSelectionArgs),
    /// Print the hash of the key-value history at each endpoint.
    Hashkv(EndpointHashKvArgs),
}

/// The flag that selects which members a per-endpoint command contacts.
#[derive(Args, Debug)]
pub struct EndpointSelectionArgs {
    /// Use all members of the cluster as endpoints.
    #[arg(long)]
    pub cluster: bool,
}

/// Arguments of `endpoint hashkv`.
#[derive(Args, Debug)]
pub struct EndpointHashKvArgs {
    /// The members to query.
    #[command(flatten)]
    pub endpoints: EndpointSelectionArgs,
    /// Up to this revision (0: the latest).
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
}

/// The subcommands of `alarm`.
#[derive(Debug, Subcommand)]
pub enum AlarmCommand {
    /// List the active alarms.
    List,
    /// Disarm all alarms.
    Disarm,
}

/// The subcommands of `auth`.
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Enable authentication.
    Enable(ExtraArgs),
    /// Disable authentication.
    Disable(ExtraArgs),
    /// Print whether authentication is enabled.
    Status(ExtraArgs),
}

/// The subcommands of `user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user.
    Add(UserAddArgs),
    /// Delete a user.
    Delete(UserOrRoleNameArgs),
    /// Print the roles of a user.
    Get(UserGetArgs),
    /// List all users.
    List(ExtraArgs),
    /// Change a user's password.
    Passwd(UserPasswdArgs),
    /// Grant a role to a user.
    GrantRole(UserAndRoleArgs),
    /// Revoke a role from a user.
    RevokeRole(UserAndRoleArgs),
}

/// The positional argument with a user or role name.
#[derive(Args, Debug)]
pub struct UserOrRoleNameArgs {
    /// Name of the user or role.
    #[arg(value_name = "NAME")]
    pub args: Vec<OsString>,
}

/// Arguments of `user add`.
#[derive(Args, Debug)]
pub struct UserAddArgs {
    /// Name of the user, or name:password.
    #[arg(value_name = "NAME")]
    pub args: Vec<OsString>,
    /// Prompt for the password (default true); if false, read it from standard input.
    #[arg(long, default_value = "true")]
    pub interactive: bool,
    /// Supply the password on the command line.
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub new_user_password: String,
    /// Add a user without a password, who authenticates with a certificate.
    #[arg(long)]
    pub no_password: bool,
}

/// Arguments of `user get`.
#[derive(Args, Debug)]
pub struct UserGetArgs {
    /// The user to look up.
    #[command(flatten)]
    pub user: UserOrRoleNameArgs,
    /// Also print the permissions of the roles.
    #[arg(long)]
    pub detail: bool,
}

/// Arguments of `user passwd`.
#[derive(Args, Debug)]
pub struct UserPasswdArgs {
    /// The user whose password is changed.
    #[command(flatten)]
    pub user: UserOrRoleNameArgs,
    /// Prompt for the password (default true); if false, read it from standard input.
    #[arg(long, default_value = "true")]
    pub interactive: bool,
}

/// Arguments of `user grant-role` and `user revoke-role`.
#[derive(Args, Debug)]
pub struct UserAndRoleArgs {
    /// Names of the user and of the role.
    #[arg(value_names = ["USER", "ROLE"])]
    pub args: Vec<OsString>,
}

/// The subcommands of `role`.
#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role.
    Add(UserOrRoleNameArgs),
    /// Delete a role and revoke it from all users.
    Delete(UserOrRoleNameArgs),
    /// Print the permissions of a role.
    Get(UserOrRoleNameArgs),
    /// List all roles.
    List(ExtraArgs),
    /// Grant a role permission on a key or a range.
    GrantPermission(RoleGrantArgs),
    /// Revoke a permission from a role.
    RevokePermission(RoleRevokeArgs),
}

/// Arguments of `role grant-permission`.
#[derive(Args, Debug)]
pub struct RoleGrantArgs {
    /// The role; read, write or readwrite; a key or a range.
    #[arg(value_names = ["ROLE", "TYPE", "KEY", "RANGE_END"])]
    pub args: Vec<OsString>,
    /// Flags that extend the key to a range.
    #[command(flatten)]
    pub range_flags: PermissionRangeArgs,
}

/// Arguments of `role revoke-permission`.
#[derive(Args, Debug)]
pub struct RoleRevokeArgs {
    /// The role, and a key or a range.
    #[arg(value_names = ["ROLE", "KEY", "RANGE_END"])]
    pub args: Vec<OsString>,
    /// Flags that extend the key to a range.
    #[command(flatten)]
    pub range_flags: PermissionRangeArgs,
}

/// Flags that extend a permission from a single key to a key range.
#[derive(Args, Debug)]
pub struct PermissionRangeArgs {
    /// All keys with this prefix.
    #[arg(long)]
    pub prefix: bool,
    /// All keys greater than or equal to this one, in byte order.
    #[arg(long)]
    pub from_key: bool,
}

/// Arguments of `defrag`.
#[derive(Args, Debug)]
pub struct DefragArgs {
    /// The members to defragment.
    #[command(flatten)]
    pub endpoints: EndpointSelectionArgs,
    /// Deprecated: etcdutl defrag --data-dir.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
}

/// The subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Write a snapshot of one endpoint to a file.
    Save(SnapshotFileArgs),
    /// Deprecated: etcdutl snapshot status.
    ///
    /// Example: `etcdctl snapshot status etcd.db`
    Status(SnapshotFileArgs),
    /// Deprecated: etcdutl snapshot restore.
    ///
    /// Example: `etcdctl snapshot restore etcd.db --data-dir /var/lib/etcd.new`
    Restore(SnapshotRestoreArgs),
}

/// Arguments of `make-mirror`.
#[derive(Args, Debug)]
pub struct MakeMirrorArgs {
    /// Endpoints of the destination cluster.
    #[arg(value_name = "DESTINATION")]
    pub args: Vec<OsString>,
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY", default_value = "")]
    pub prefix: OsString,
    /// Mirror only changes starting at this revision.
    #[arg(long, value_name = "N", default_value = "0")]
    pub rev: i64,
    /// Maximum number of changes per transaction.
    #[arg(long, value_name = "N", default_value = "128")]
    pub max_txn_ops: u64,
    /// Prefix of the keys at the destination, replacing --prefix.
    #[arg(long, value_name = "KEY", default_value = "")]
    pub dest_prefix: OsString,
    /// Remove --prefix from the keys at the destination.
    #[arg(long)]
    pub no_dest_prefix: bool,
    /// Client certificate file for the destination (PEM).
    #[arg(long, value_name = "FILE", default_value = "")]
    pub dest_cert: PathBuf,
    /// Private key file of that certificate (PEM).
    #[arg(long, value_name = "FILE", default_value = "")]
    pub dest_key: PathBuf,
    /// CA file for verifying the destination's certificate (PEM).
    #[arg(long, value_name = "FILE", default_value = "")]
    pub dest_cacert: PathBuf,
    /// Disable TLS unless certificates are specified (default true).
    #[arg(long, default_value = "true")]
    pub dest_insecure_transport: bool,
    /// User name, or name:password, for the destination.
    #[arg(long, value_name = "NAME", default_value = "")]
    pub dest_user: String,
    /// Password, if --dest-user contains only a name.
    #[arg(long, value_name = "TEXT", default_value = "")]
    pub dest_password: String,
}

/// The subcommands of `check`.
#[derive(Debug, Subcommand)]
pub enum CheckCommand {
    /// Check whether the cluster is fast enough for a load.
    #[command(mut_arg("prefix", |flag| flag.default_value("/etcdctl-check-perf/")))]
    Perf(CheckLoadArgs),
    /// Measure the memory usage for a given number of keys.
    #[command(mut_arg("prefix", |flag| flag.default_value("/etcdctl-check-datascale/")))]
    Datascale(CheckLoadArgs),
}

/// Arguments of `check perf` and `check datascale`.
#[derive(Args, Debug)]
pub struct CheckLoadArgs {
    /// Size of the load: s(mall), m(edium), l(arge) or xl (xLarge).
    #[arg(long, value_name = "SIZE", default_value = "s")]
    pub load: String,
    /// Prefix of the keys.
    #[arg(long, value_name = "KEY", required = false)]
    pub prefix: OsString,
    /// Compact afterward.
    #[arg(long)]
    pub auto_compact: bool,
    /// Defragment afterward.
    #[arg(long)]
    pub auto_defrag: bool,
}
