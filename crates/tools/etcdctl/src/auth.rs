//! Commands `auth`, `user` and `role`.

use std::ffi::OsString;
use std::future::Future;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use mainstay_cli::args::NoArguments;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::prefix_end;
use tonic::{Response, Status};

use crate::error::{Failure, text};
use crate::output::print_line;
use crate::password;
use crate::session::Session;
use mainstay_cli::etcdctl::{
    Extent, Name, RoleGrant, RoleRevoke, UserAdd, UserAndRole, UserGet, UserPasswd,
};

/// Returns the arguments if there are `N` of them, else etcdctl's error.
fn exactly<'a, const N: usize>(
    args: &'a [OsString],
    wanted: &str,
) -> Result<[&'a str; N], Failure> {
    let args: &[OsString; N] = args.try_into().map_err(|_| Failure::bad_args(wanted))?;
    let mut texts = [""; N];
    for (place, arg) in texts.iter_mut().zip(args) {
        *place = text(arg)?;
    }
    Ok(texts)
}

/// Waits for a reply without a timeout, as etcdctl does for these commands.
async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    Ok(call.await.map_err(Failure::from)?.into_inner())
}

const ROOT: &str = "root";

pub(crate) async fn enable(session: &Session, line: &NoArguments) -> Result<(), Failure> {
    exactly::<0>(&line.args, "auth enable command does not accept any arguments")?;
    let client = session.client().await?;
    let mut auth = client.auth();
    let enabling = async {
        loop {
            match auth.auth_enable(pb::AuthEnableRequest {}).await {
                Ok(_) => return Ok(()),
                Err(status)
                    if status.message() == mainstay_grpc::errors::ROOT_ROLE_NOT_EXIST.text =>
                {
                    auth.role_add(pb::AuthRoleAddRequest { name: ROOT.into() }).await?;
                    let user = ROOT.into();
                    let role = ROOT.into();
                    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
                }
                Err(status) => return Err(status),
            }
        }
    };
    session.with_command_timeout(enabling).await?;
    print_line("Authentication Enabled");
    Ok(())
}

pub(crate) async fn disable(session: &Session, line: &NoArguments) -> Result<(), Failure> {
    exactly::<0>(&line.args, "auth disable command does not accept any arguments")?;
    let client = session.client().await?;
    session.with_command_timeout(client.auth().auth_disable(pb::AuthDisableRequest {})).await?;
    print_line("Authentication Disabled");
    Ok(())
}

pub(crate) async fn status(session: &Session, line: &NoArguments) -> Result<(), Failure> {
    exactly::<0>(&line.args, "auth status command does not accept any arguments")?;
    let client = session.client().await?;
    let reply =
        session.with_command_timeout(client.auth().auth_status(pb::AuthStatusRequest {})).await?;
    session.printer.auth_status(&reply.into_inner())
}

pub(crate) async fn user_add(session: &Session, line: &UserAdd) -> Result<(), Failure> {
    let [given] = exactly(&line.args, "user add command requires user name as its argument")?;
    let no_password = line.no_password;
    let (name, password) = match given.split_once(':') {
        _ if no_password => (given, String::new()),
        _ if !line.new_user_password.is_empty() => (given, line.new_user_password.to_owned()),
        Some(("", _)) => return Err(Failure::bad_args("empty user name is not allowed")),
        Some((name, password)) => (name, password.to_owned()),
        None => (given, new_password(line.interactive, given)?),
    };
    let client = session.client().await?;
    let request = pb::AuthUserAddRequest {
        name: name.to_owned(),
        password,
        options: Some(UserAddOptions { no_password }),
        hashed_password: String::new(),
    };
    let reply = answer(client.auth().user_add(request)).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), &format!("User {name} created"))
}

fn new_password(is_interactive: bool, name: &str) -> Result<String, Failure> {
    if is_interactive { password::read_new_password(name) } else { Ok(password::first_word()) }
}

pub(crate) async fn user_delete(session: &Session, line: &Name) -> Result<(), Failure> {
    let [name] = exactly(&line.args, "user delete command requires user name as its argument")?;
    let client = session.client().await?;
    let request = pb::AuthUserDeleteRequest { name: name.to_owned() };
    let reply = answer(client.auth().user_delete(request)).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), &format!("User {name} deleted"))
}

pub(crate) async fn user_get(session: &Session, line: &UserGet) -> Result<(), Failure> {
    let [name] = exactly(&line.user.args, "user get command requires user name as its argument")?;
    let client = session.client().await?;
    let mut auth = client.auth();
    let reply = answer(auth.user_get(pb::AuthUserGetRequest { name: name.to_owned() })).await?;
    if !line.detail {
        return session.printer.user(name, &reply);
    }
    print_line(&format!("User: {name}"));
    for role in reply.roles {
        print_line("");
        let request = pb::AuthRoleGetRequest { role: role.to_owned() };
        session.printer.role(&role, &answer(auth.role_get(request)).await?)?;
    }
    Ok(())
}

pub(crate) async fn user_list(session: &Session, line: &NoArguments) -> Result<(), Failure> {
    exactly::<0>(&line.args, "user list command requires no arguments")?;
    let client = session.client().await?;
    session.printer.users(&answer(client.auth().user_list(pb::AuthUserListRequest {})).await?)
}

pub(crate) async fn user_passwd(session: &Session, line: &UserPasswd) -> Result<(), Failure> {
    let [name] =
        exactly(&line.user.args, "user passwd command requires user name as its argument")?;
    let password = new_password(line.interactive, name)?;
    let client = session.client().await?;
    let request = pb::AuthUserChangePasswordRequest {
        name: name.to_owned(),
        password,
        hashed_password: String::new(),
    };
    let reply = answer(client.auth().user_change_password(request)).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), "Password updated")
}

pub(crate) async fn user_grant_role(session: &Session, line: &UserAndRole) -> Result<(), Failure> {
    let wanted = "user grant command requires user name and role name as its argument";
    let [user, role] = exactly(&line.args, wanted)?;
    let client = session.client().await?;
    let request = pb::AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() };
    let reply = answer(client.auth().user_grant_role(request)).await?;
    let done = format!("Role {role} is granted to user {user}");
    session.printer.auth_done(&reply, reply.header.as_ref(), &done)
}

pub(crate) async fn user_revoke_role(session: &Session, line: &UserAndRole) -> Result<(), Failure> {
    let wanted = "user revoke-role requires user name and role name as its argument";
    let [user, role] = exactly(&line.args, wanted)?;
    let client = session.client().await?;
    let request = pb::AuthUserRevokeRoleRequest { name: user.to_owned(), role: role.to_owned() };
    let reply = answer(client.auth().user_revoke_role(request)).await?;
    let done = format!("Role {role} is revoked from user {user}");
    session.printer.auth_done(&reply, reply.header.as_ref(), &done)
}

pub(crate) async fn role_add(session: &Session, line: &Name) -> Result<(), Failure> {
    let [name] = exactly(&line.args, "role add command requires role name as its argument")?;
    let client = session.client().await?;
    let reply =
        answer(client.auth().role_add(pb::AuthRoleAddRequest { name: name.to_owned() })).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), &format!("Role {name} created"))
}

pub(crate) async fn role_delete(session: &Session, line: &Name) -> Result<(), Failure> {
    let [role] = exactly(&line.args, "role delete command requires role name as its argument")?;
    let client = session.client().await?;
    let request = pb::AuthRoleDeleteRequest { role: role.to_owned() };
    let reply = answer(client.auth().role_delete(request)).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), &format!("Role {role} deleted"))
}

pub(crate) async fn role_get(session: &Session, line: &Name) -> Result<(), Failure> {
    let [role] = exactly(&line.args, "role get command requires role name as its argument")?;
    let client = session.client().await?;
    let request = pb::AuthRoleGetRequest { role: role.to_owned() };
    session.printer.role(role, &answer(client.auth().role_get(request)).await?)
}

pub(crate) async fn role_list(session: &Session, line: &NoArguments) -> Result<(), Failure> {
    exactly::<0>(&line.args, "role list command requires no arguments")?;
    let client = session.client().await?;
    session.printer.roles(&answer(client.auth().role_list(pb::AuthRoleListRequest {})).await?)
}

pub(crate) async fn role_grant(session: &Session, line: &RoleGrant) -> Result<(), Failure> {
    let [role, kind, range @ ..] = line.args.as_slice() else {
        return Err(role_grant_needs());
    };
    if range.is_empty() {
        return Err(role_grant_needs());
    }
    let kind = text(kind)?;
    let perm_type = match kind.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => return Err(Failure::bad_args(format!("invalid permission type: {kind}"))),
    };
    let role = text(role)?;
    let (key, range_end) = permission_range(&line.extent, range)?;
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let client = session.client().await?;
    let request = pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm };
    let reply = answer(client.auth().role_grant_permission(request)).await?;
    session.printer.auth_done(&reply, reply.header.as_ref(), &format!("Role {role} updated"))
}

fn role_grant_needs() -> Failure {
    Failure::bad_args(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

pub(crate) async fn role_revoke(session: &Session, line: &RoleRevoke) -> Result<(), Failure> {
    let wanted =
        "role revoke-permission command requires role name and key [endkey] as its argument";
    let [role, range @ ..] = line.args.as_slice() else {
        return Err(Failure::bad_args(wanted));
    };
    let [given, ..] = range else { return Err(Failure::bad_args(wanted)) };
    let role = text(role)?;
    let given = given.display();
    let (key, range_end) = permission_range(&line.extent, range)?;
    let client = session.client().await?;
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key,
        range_end: range_end.clone(),
    };
    let reply = answer(client.auth().role_revoke_permission(request)).await?;
    let done = match range_end.as_ref() {
        b"" => format!("Permission of key {given} is revoked from role {role}"),
        b"\0" => {
            format!("Permission of range [{given}, <open ended> is revoked from role {role}")
        }
        end => {
            let end = String::from_utf8_lossy(end);
            format!("Permission of range [{given}, {end}) is revoked from role {role}")
        }
    };
    session.printer.auth_done(&reply, reply.header.as_ref(), &done)
}

/// Returns the key range of a permission.
fn permission_range(line: &Extent, range: &[OsString]) -> Result<(Bytes, Bytes), Failure> {
    let prefix = line.prefix;
    let from_key = line.from_key;
    let both = || Failure::bad_args("--from-key and --prefix flags are mutually exclusive");
    let zero = || Bytes::from_static(&[0]);
    let bytes = |key: &OsString| Bytes::copy_from_slice(key.as_bytes());
    match range {
        [key, ..] if key.is_empty() => match (prefix, from_key) {
            (true, true) => Err(both()),
            (false, false) => Ok((zero(), Bytes::new())),
            _ => Ok((zero(), zero())),
        },
        [key] => match (prefix, from_key) {
            (true, true) => Err(both()),
            (true, false) => Ok((bytes(key), prefix_end(key.as_bytes()))),
            (false, true) => Ok((bytes(key), zero())),
            (false, false) => Ok((bytes(key), Bytes::new())),
        },
        [_, ..] if prefix => {
            Err(Failure::bad_args("unexpected endkey argument with --prefix flag"))
        }
        [_, ..] if from_key => {
            Err(Failure::bad_args("unexpected endkey argument with --from-key flag"))
        }
        [key, end, ..] => Ok((bytes(key), bytes(end))),
        [] => Err(Failure::bad_args("a permission requires a key")),
    }
}
