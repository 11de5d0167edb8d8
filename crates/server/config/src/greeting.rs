//! Message for a user who starts `etcd` without any flags.

use mainstay_types::shell_quote;

use crate::Config;

/// Returns the message to print once the member is serving. It shows the version, the data
/// directory, whether that directory was just created (`is_new`), and commands to try.
pub fn greeting(config: &Config, is_new: bool) -> String {
    let client_url = config.advertise_client_urls.first().map_or("", |url| url.as_str());
    let endpoints_flag = if client_url == "http://localhost:2379" {
        String::new()
    } else {
        format!(" --endpoints={}", shell_quote(client_url))
    };

    format!(
        "etcd {etcd_version} (Mainstay {mainstay_version}) is running as a single-member cluster.\n\
         \n\
         \x20 data       {data_dir} ({data_dir_state})\n\
         \x20 clients    {client_url}\n\
         \n\
         Try it from another terminal:\n\
         \n\
         \x20 etcdctl{endpoints_flag} put greeting hello\n\
         \x20 etcdctl{endpoints_flag} get greeting\n\
         \n\
         Anyone on this machine can read and write. etcd --help lists the flags; pass any flag\n\
         to see the log instead. Press Ctrl-C to stop; the data is kept.\n",
        etcd_version = mainstay_types::ETCD_VERSION,
        mainstay_version = env!("CARGO_PKG_VERSION"),
        data_dir = config.data_dir.display(),
        data_dir_state = if is_new { "new" } else { "existing" },
    )
}
