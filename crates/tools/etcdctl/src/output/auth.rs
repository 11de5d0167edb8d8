//! Output of `auth`, `user` and `role`.

use mainstay_cli::quote::quote;
use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Name;
use mainstay_types::prefix_end;

use super::{OutputFormat, PrintResult, Printer, print_line, unsupported};
use crate::json;

impl Printer {
    /// Prints the result of a change that has no data.
    pub(crate) fn auth_done<M: Name>(
        &self,
        reply: &M,
        header: Option<&pb::ResponseHeader>,
        done: &str,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple => print_line(done),
            OutputFormat::Fields => self.header(header),
            _ => return self.print_encoded(reply, json::message),
        }
        Ok(())
    }

    pub(crate) fn auth_status(&self, r: &pb::AuthStatusResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(&format!("Authentication Status: {}", r.enabled));
                print_line(&format!("AuthRevision: {}", r.auth_revision));
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported("fields")),
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn user(&self, name: &str, r: &pb::AuthUserGetResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(&format!("User: {name}"));
                let roles = r.roles.iter().map(|role| format!(" {role}"));
                print_line(&format!("Roles:{}", roles.collect::<String>()));
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported("fields")),
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn users(&self, r: &pb::AuthUserListResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                r.users.iter().for_each(|user| print_line(user));
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported("fields")),
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn roles(&self, r: &pb::AuthRoleListResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                r.roles.iter().for_each(|role| print_line(role));
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                let roles = r.roles.iter().map(|role| format!(" {}", quote(role.as_bytes())));
                print_line(&format!("\"Roles\" :{}", roles.collect::<String>()));
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }

    pub(crate) fn role(&self, name: &str, r: &pb::AuthRoleGetResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                simple_role(name, &r.perm);
                Ok(())
            }
            OutputFormat::Fields => {
                self.header(r.header.as_ref());
                for perm in &r.perm {
                    // etcdctl prints two spaces here.
                    print_line(&format!("\"PermType\" :  {}", perm.perm_type().as_str_name()));
                    print_line(&format!("\"Key\" : {}", quote(&perm.key)));
                    print_line(&format!("\"RangeEnd\" : {}", quote(&perm.range_end)));
                }
                Ok(())
            }
            _ => self.print_encoded(r, json::message),
        }
    }
}

fn simple_role(name: &str, permissions: &[Permission]) {
    print_line(&format!("Role {name}"));
    for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        print_line(title);
        if name == "root" && permissions.is_empty() {
            print_line("\t[, <open ended>");
        }
        let of_kind = |perm: &&Permission| [kind, Type::Readwrite].contains(&perm.perm_type());
        permissions.iter().filter(of_kind).for_each(simple_permission);
    }
}

fn simple_permission(perm: &Permission) {
    let key = String::from_utf8_lossy(&perm.key);
    let end = String::from_utf8_lossy(&perm.range_end);
    let prefix = if !perm.key.is_empty() && prefix_end(&perm.key) == perm.range_end {
        format!(" (prefix {key})")
    } else {
        String::new()
    };
    print_line(&match &*end {
        "" => format!("\t{key}"),
        "\0" => format!("\t[{key}, <open ended>{prefix}"),
        end => format!("\t[{key}, {end}){prefix}"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_as_json() {
        let perm = Permission {
            perm_type: Type::Readwrite.into(),
            key: "k".into(),
            range_end: "l".into(),
        };
        let reply = pb::AuthRoleGetResponse { header: None, perm: vec![perm] };
        assert_eq!(
            json::message(&reply).line(),
            r#"{"perm":[{"permType":2,"key":"aw==","range_end":"bA=="}]}"#
        );
    }
}
