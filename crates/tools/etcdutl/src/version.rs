//! The `version` command.

use mainstay_types::ETCD_VERSION;

use crate::EtcdutlContext;

/// Prints the `etcdutl` version and the API version.
pub(crate) fn print_version(context: &mut EtcdutlContext<'_>) {
    context.print_line(&format!("etcdutl version: {ETCD_VERSION}"));
    context.print_line(&format!("API version: {}.{}", ETCD_VERSION.major, ETCD_VERSION.minor));
}
