//! Message for a user who starts `etcd` without any flags.

use crate::Config;

/// Returns the message, for the moment when the member begins to serve. Contains the version, the
/// data directory and whether this start created it (`is_new`), and commands to try.
pub fn greeting(config: &Config, is_new: bool) -> String {
    let client = config.advertise_client_urls.first().map_or("", |url| url.as_str());
    let endpoints = if client == "http://localhost:2379" {
        String::new()
    } else {
        format!(" --endpoints={client}")
    };
    format!(
        "etcd {spoken} (Mainstay {ours}) is running as a single-member cluster.\n\
         \n\
         \x20 data       {data} ({made})\n\
         \x20 clients    {client}\n\
         \n\
         Try it from another terminal:\n\
         \n\
         \x20 etcdctl{endpoints} put greeting hello\n\
         \x20 etcdctl{endpoints} get greeting\n\
         \n\
         Anyone on this machine can read and write. etcd --help lists the flags; pass any flag\n\
         to see the log instead. Press Ctrl-C to stop; the data is kept.\n",
        spoken = mainstay_types::ETCD_VERSION,
        ours = env!("CARGO_PKG_VERSION"),
        data = config.data_dir.display(),
        made = if is_new { "new" } else { "existing" },
    )
}
