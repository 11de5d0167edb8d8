//! Output of the `auth`, `user` and `role` commands.

use mainstay_cli::quote::quote;
use mainstay_proto::authpb::Permission;
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Name;
use mainstay_types::prefix_end;

use super::{OutputFormat, PrintResult, Printer, print_line, unsupported_format_error};
use crate::json;

impl Printer {
    /// Prints the result of a user or role change, whose response contains only a header.
    pub(crate) fn print_auth_change<M: Name>(
        &self,
        response: &M,
        header: Option<&pb::ResponseHeader>,
        success_message: &str,
    ) -> PrintResult {
        match self.format {
            OutputFormat::Simple => print_line(success_message),
            OutputFormat::Fields => self.print_header_fields(header),
            _ => return self.print_encoded(response, json::from_message),
        }
        Ok(())
    }

    pub(crate) fn print_auth_status(&self, response: &pb::AuthStatusResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(&format!("Authentication Status: {}", response.enabled));
                print_line(&format!("AuthRevision: {}", response.auth_revision));
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported_format_error("fields")),
            _ => self.print_encoded(response, json::from_message),
        }
    }

    pub(crate) fn print_user(&self, name: &str, response: &pb::AuthUserGetResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_line(&format!("User: {name}"));
                let roles = response.roles.iter().map(|role| format!(" {role}"));
                print_line(&format!("Roles:{}", roles.collect::<String>()));
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported_format_error("fields")),
            _ => self.print_encoded(response, json::from_message),
        }
    }

    pub(crate) fn print_users(&self, response: &pb::AuthUserListResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                for user in &response.users {
                    print_line(user);
                }
                Ok(())
            }
            OutputFormat::Fields => Err(unsupported_format_error("fields")),
            _ => self.print_encoded(response, json::from_message),
        }
    }

    pub(crate) fn print_roles(&self, response: &pb::AuthRoleListResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                for role in &response.roles {
                    print_line(role);
                }
                Ok(())
            }
            OutputFormat::Fields => {
                self.print_header_fields(response.header.as_ref());
                let roles =
                    response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes())));
                print_line(&format!("\"Roles\" :{}", roles.collect::<String>()));
                Ok(())
            }
            _ => self.print_encoded(response, json::from_message),
        }
    }

    pub(crate) fn print_role(&self, name: &str, response: &pb::AuthRoleGetResponse) -> PrintResult {
        match self.format {
            OutputFormat::Simple => {
                print_simple_role(name, &response.perm);
                Ok(())
            }
            OutputFormat::Fields => {
                self.print_header_fields(response.header.as_ref());
                for permission in &response.perm {
                    // Upstream prints two spaces after this colon.
                    print_line(&format!(
                        "\"PermType\" :  {}",
                        permission.perm_type().as_str_name()
                    ));
                    print_line(&format!("\"Key\" : {}", quote(&permission.key)));
                    print_line(&format!("\"RangeEnd\" : {}", quote(&permission.range_end)));
                }
                Ok(())
            }
            _ => self.print_encoded(response, json::from_message),
        }
    }
}

fn print_simple_role(name: &str, permissions: &[Permission]) {
    print_line(&format!("Role {name}"));
    for (title, access_type) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
        print_line(title);
        if name == "root" && permissions.is_empty() {
            print_line("\t[, <open ended>");
        }

        for permission in permissions {
            if [access_type, Type::Readwrite].contains(&permission.perm_type()) {
                print_simple_permission(permission);
            }
        }
    }
}

fn print_simple_permission(permission: &Permission) {
    let key = String::from_utf8_lossy(&permission.key);
    let range_end = String::from_utf8_lossy(&permission.range_end);
    let prefix_note =
        if !permission.key.is_empty() && prefix_end(&permission.key) == permission.range_end {
            format!(" (prefix {key})")
        } else {
            String::new()
        };

    print_line(&match &*range_end {
        "" => format!("\t{key}"),
        "\0" => format!("\t[{key}, <open ended>{prefix_note}"),
        range_end => format!("\t[{key}, {range_end}){prefix_note}"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_permission_json_has_numeric_type_and_base64_keys() {
        let permission = Permission {
            perm_type: Type::Readwrite.into(),
            key: "k".into(),
            range_end: "l".into(),
        };
        let response = pb::AuthRoleGetResponse { header: None, perm: vec![permission] };

        assert_eq!(
            json::from_message(&response).to_compact_string(),
            r#"{"perm":[{"permType":2,"key":"aw==","range_end":"bA=="}]}"#
        );
    }
}
