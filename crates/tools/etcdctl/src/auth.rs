//! The `auth`, `user` and `role` commands.

use std::ffi::OsString;
use std::future::Future;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use mainstay_cli::args::ExtraArgs;
use mainstay_cli::etcdctl::{
    PermissionRangeArgs, RoleGrantArgs, RoleRevokeArgs, UserAddArgs, UserAndRoleArgs, UserGetArgs,
    UserOrRoleNameArgs, UserPasswdArgs,
};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::prefix_end;
use tonic::{Response, Status};

use crate::error::{EtcdctlError, require_utf8};
use crate::output::print_line;
use crate::password;
use crate::session::Session;

/// Returns the arguments as strings, or fails with `usage_message` unless there are exactly `N`.
fn require_args<'a, const N: usize>(
    args: &'a [OsString],
    usage_message: &str,
) -> Result<[&'a str; N], EtcdctlError> {
    let args: &[OsString; N] =
        args.try_into().map_err(|_| EtcdctlError::bad_args(usage_message))?;
    let mut utf8_args = [""; N];
    for (slot, arg) in utf8_args.iter_mut().zip(args) {
        *slot = require_utf8(arg)?;
    }
    Ok(utf8_args)
}

/// Awaits a call without applying `--command-timeout`, as upstream does for users and roles.
async fn call_without_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EtcdctlError> {
    Ok(call.await.map_err(EtcdctlError::from)?.into_inner())
}

/// The name of both the root user and the root role.
const ROOT: &str = "root";

/// Enables authentication, first creating and granting the root role if the root user lacks it.
pub(crate) async fn run_auth_enable(
    session: &Session,
    args: &ExtraArgs,
) -> Result<(), EtcdctlError> {
    require_args::<0>(&args.args, "auth enable command does not accept any arguments")?;
    let client = session.connect_to_cluster().await?;
    let mut auth_client = client.auth();

    let enable_future = async {
        loop {
            match auth_client.auth_enable(pb::AuthEnableRequest {}).await {
                Ok(_) => return Ok(()),
                Err(status)
                    if status.message() == mainstay_grpc::errors::ROOT_ROLE_NOT_EXIST.message =>
                {
                    auth_client.role_add(pb::AuthRoleAddRequest { name: ROOT.into() }).await?;
                    let user = ROOT.into();
                    let role = ROOT.into();
                    auth_client
                        .user_grant_role(pb::AuthUserGrantRoleRequest { user, role })
                        .await?;
                }
                Err(status) => return Err(status),
            }
        }
    };

    session.with_command_timeout(enable_future).await?;
    print_line("Authentication Enabled");
    Ok(())
}

pub(crate) async fn run_auth_disable(
    session: &Session,
    args: &ExtraArgs,
) -> Result<(), EtcdctlError> {
    require_args::<0>(&args.args, "auth disable command does not accept any arguments")?;
    let client = session.connect_to_cluster().await?;
    session.with_command_timeout(client.auth().auth_disable(pb::AuthDisableRequest {})).await?;
    print_line("Authentication Disabled");
    Ok(())
}

pub(crate) async fn run_auth_status(
    session: &Session,
    args: &ExtraArgs,
) -> Result<(), EtcdctlError> {
    require_args::<0>(&args.args, "auth status command does not accept any arguments")?;
    let client = session.connect_to_cluster().await?;
    let response =
        session.with_command_timeout(client.auth().auth_status(pb::AuthStatusRequest {})).await?;
    session.printer.print_auth_status(&response.into_inner())
}

pub(crate) async fn run_user_add(
    session: &Session,
    args: &UserAddArgs,
) -> Result<(), EtcdctlError> {
    let [user_arg] =
        require_args(&args.args, "user add command requires user name as its argument")?;
    let no_password = args.no_password;
    let (name, password) = match user_arg.split_once(':') {
        _ if no_password => (user_arg, String::new()),
        _ if !args.new_user_password.is_empty() => (user_arg, args.new_user_password.to_owned()),
        Some(("", _)) => return Err(EtcdctlError::bad_args("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (user_arg, obtain_new_password(args.interactive, user_arg)?),
    };

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let response = call_without_timeout(client.auth().user_add(request)).await?;
    session.printer.print_auth_change(
        &response,
        response.header.as_ref(),
        &format!("User {name} created"),
    )
}

fn obtain_new_password(is_interactive: bool, name: &str) -> Result<String, EtcdctlError> {
    if is_interactive { password::read_new_password(name) } else { password::read_first_word() }
}

pub(crate) async fn run_user_delete(
    session: &Session,
    args: &UserOrRoleNameArgs,
) -> Result<(), EtcdctlError> {
    let [name] =
        require_args(&args.args, "user delete command requires user name as its argument")?;
    let client = session.connect_to_cluster().await?;
    let request = pb::AuthUserDeleteRequest { name: name.to_owned() };
    let response = call_without_timeout(client.auth().user_delete(request)).await?;
    session.printer.print_auth_change(
        &response,
        response.header.as_ref(),
        &format!("User {name} deleted"),
    )
}

pub(crate) async fn run_user_get(
    session: &Session,
    args: &UserGetArgs,
) -> Result<(), EtcdctlError> {
    let [name] =
        require_args(&args.user.args, "user get command requires user name as its argument")?;
    let client = session.connect_to_cluster().await?;
    let mut auth_client = client.auth();
    let response = call_without_timeout(
        auth_client.user_get(pb::AuthUserGetRequest { name: name.to_owned() }),
    )
    .await?;

    if !args.detail {
        return session.printer.print_user(name, &response);
    }

    print_line(&format!("User: {name}"));
    for role in response.roles {
        print_line("");
        let request = pb::AuthRoleGetRequest { role: role.to_owned() };
        let role_response = call_without_timeout(auth_client.role_get(request)).await?;
        session.printer.print_role(&role, &role_response)?;
    }
    Ok(())
}

pub(crate) async fn run_user_list(session: &Session, args: &ExtraArgs) -> Result<(), EtcdctlError> {
    require_args::<0>(&args.args, "user list command requires no arguments")?;
    let client = session.connect_to_cluster().await?;
    let response =
        call_without_timeout(client.auth().user_list(pb::AuthUserListRequest {})).await?;
    session.printer.print_users(&response)
}

pub(crate) async fn run_user_passwd(
    session: &Session,
    args: &UserPasswdArgs,
) -> Result<(), EtcdctlError> {
    let [name] =
        require_args(&args.user.args, "user passwd command requires user name as its argument")?;
    let password = obtain_new_password(args.interactive, name)?;

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password,
        hashed_password: String::new(),
    };
    let response = call_without_timeout(client.auth().user_change_password(request)).await?;
    session.printer.print_auth_change(&response, response.header.as_ref(), "Password updated")
}

pub(crate) async fn run_user_grant_role(
    session: &Session,
    args: &UserAndRoleArgs,
) -> Result<(), EtcdctlError> {
    let usage_message = "user grant command requires user name and role name as its argument";
    let [user, role] = require_args(&args.args, usage_message)?;

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    let response = call_without_timeout(client.auth().user_grant_role(request)).await?;

    let success_message = format!("Role {role} is granted to user {user}");
    session.printer.print_auth_change(&response, response.header.as_ref(), &success_message)
}

pub(crate) async fn run_user_revoke_role(
    session: &Session,
    args: &UserAndRoleArgs,
) -> Result<(), EtcdctlError> {
    let usage_message = "user revoke-role requires user name and role name as its argument";
    let [user, role] = require_args(&args.args, usage_message)?;

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthUserRevokeRoleRequest { name: user.to_owned(), role: role.to_owned() };
    let response = call_without_timeout(client.auth().user_revoke_role(request)).await?;

    let success_message = format!("Role {role} is revoked from user {user}");
    session.printer.print_auth_change(&response, response.header.as_ref(), &success_message)
}

pub(crate) async fn run_role_add(
    session: &Session,
    args: &UserOrRoleNameArgs,
) -> Result<(), EtcdctlError> {
    let [name] = require_args(&args.args, "role add command requires role name as its argument")?;
    let client = session.connect_to_cluster().await?;
    let request = pb::AuthRoleAddRequest { name: name.to_owned() };
    let response = call_without_timeout(client.auth().role_add(request)).await?;
    session.printer.print_auth_change(
        &response,
        response.header.as_ref(),
        &format!("Role {name} created"),
    )
}

pub(crate) async fn run_role_delete(
    session: &Session,
    args: &UserOrRoleNameArgs,
) -> Result<(), EtcdctlError> {
    let [role] =
        require_args(&args.args, "role delete command requires role name as its argument")?;
    let client = session.connect_to_cluster().await?;
    let request = pb::AuthRoleDeleteRequest { role: role.to_owned() };
    let response = call_without_timeout(client.auth().role_delete(request)).await?;
    session.printer.print_auth_change(
        &response,
        response.header.as_ref(),
        &format!("Role {role} deleted"),
    )
}

pub(crate) async fn run_role_get(
    session: &Session,
    args: &UserOrRoleNameArgs,
) -> Result<(), EtcdctlError> {
    let [role] = require_args(&args.args, "role get command requires role name as its argument")?;
    let client = session.connect_to_cluster().await?;
    let request = pb::AuthRoleGetRequest { role: role.to_owned() };
    let response = call_without_timeout(client.auth().role_get(request)).await?;
    session.printer.print_role(role, &response)
}

pub(crate) async fn run_role_list(session: &Session, args: &ExtraArgs) -> Result<(), EtcdctlError> {
    require_args::<0>(&args.args, "role list command requires no arguments")?;
    let client = session.connect_to_cluster().await?;
    let response =
        call_without_timeout(client.auth().role_list(pb::AuthRoleListRequest {})).await?;
    session.printer.print_roles(&response)
}

pub(crate) async fn run_role_grant(
    session: &Session,
    args: &RoleGrantArgs,
) -> Result<(), EtcdctlError> {
    let [role, type_name, range_args @ ..] = args.args.as_slice() else {
        return Err(role_grant_usage_error());
    };
    if range_args.is_empty() {
        return Err(role_grant_usage_error());
    }

    let type_name = require_utf8(type_name)?;
    let perm_type = match type_name.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => return Err(EtcdctlError::bad_args(format!("invalid permission type: {type_name}"))),
    };
    let role = require_utf8(role)?;
    let (key, range_end) = parse_permission_range(&args.range_flags, range_args)?;
    let permission = Some(Permission { perm_type: perm_type.into(), key, range_end });

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: permission };
    let response = call_without_timeout(client.auth().role_grant_permission(request)).await?;
    session.printer.print_auth_change(
        &response,
        response.header.as_ref(),
        &format!("Role {role} updated"),
    )
}

fn role_grant_usage_error() -> EtcdctlError {
    EtcdctlError::bad_args(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

pub(crate) async fn run_role_revoke(
    session: &Session,
    args: &RoleRevokeArgs,
) -> Result<(), EtcdctlError> {
    let usage_message =
        "role revoke-permission command requires role name and key [endkey] as its argument";
    let [role, range_args @ ..] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args(usage_message));
    };
    let [key_arg, ..] = range_args else { return Err(EtcdctlError::bad_args(usage_message)) };
    let role = require_utf8(role)?;
    let key_arg = key_arg.display();
    let (key, range_end) = parse_permission_range(&args.range_flags, range_args)?;

    let client = session.connect_to_cluster().await?;
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key,
        range_end: range_end.clone(),
    };
    let response = call_without_timeout(client.auth().role_revoke_permission(request)).await?;

    let success_message = match range_end.as_ref() {
        b"" => format!("Permission of key {key_arg} is revoked from role {role}"),
        b"\0" => {
            format!("Permission of range [{key_arg}, <open ended> is revoked from role {role}")
        }
        end => {
            let end = String::from_utf8_lossy(end);
            format!("Permission of range [{key_arg}, {end}) is revoked from role {role}")
        }
    };
    session.printer.print_auth_change(&response, response.header.as_ref(), &success_message)
}

/// Returns the key and range end of a permission. A range end of `\0` means no upper bound.
fn parse_permission_range(
    flags: &PermissionRangeArgs,
    range_args: &[OsString],
) -> Result<(Bytes, Bytes), EtcdctlError> {
    let is_prefix = flags.prefix;
    let is_from_key = flags.from_key;
    let conflict_error =
        || EtcdctlError::bad_args("--from-key and --prefix flags are mutually exclusive");
    let nul_key = || Bytes::from_static(&[0]);
    let to_bytes = |key: &OsString| Bytes::copy_from_slice(key.as_bytes());

    match range_args {
        [key, ..] if key.is_empty() => match (is_prefix, is_from_key) {
            (true, true) => Err(conflict_error()),
            (false, false) => Ok((nul_key(), Bytes::new())),
            _ => Ok((nul_key(), nul_key())),
        },
        [key] => match (is_prefix, is_from_key) {
            (true, true) => Err(conflict_error()),
            (true, false) => Ok((to_bytes(key), prefix_end(key.as_bytes()))),
            (false, true) => Ok((to_bytes(key), nul_key())),
            (false, false) => Ok((to_bytes(key), Bytes::new())),
        },
        [_, ..] if is_prefix => {
            Err(EtcdctlError::bad_args("unexpected endkey argument with --prefix flag"))
        }
        [_, ..] if is_from_key => {
            Err(EtcdctlError::bad_args("unexpected endkey argument with --from-key flag"))
        }
        [key, end, ..] => Ok((to_bytes(key), to_bytes(end))),
        [] => Err(EtcdctlError::bad_args("a permission requires a key")),
    }
}
