//! What monitoring systems get: traces, alert rules and a dashboard.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use mainstay_interop::{Directory, Kind, Start};
use mainstay_proto::Message as _;
use mainstay_testing::{TIMEOUT, missing};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;

use super::*;

/// Starts a collector of OTLP, and returns its address and the spans that it gets.
fn collector() -> (Runtime, String, Receiver<Span>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("an event loop");
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let (sender, spans) = channel();
    runtime.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let sender = sender.clone();
            tokio::spawn(async move {
                let Ok(mut connection) = h2::server::handshake(socket).await else { return };
                while let Some(Ok((request, respond))) = connection.accept().await {
                    tokio::spawn(export(request.into_body(), respond, sender.clone()));
                }
            });
        }
    });
    (runtime, address, spans)
}

async fn export(
    mut body: h2::RecvStream,
    mut respond: h2::server::SendResponse<Bytes>,
    spans: Sender<Span>,
) -> anyhow::Result<()> {
    let mut message = Vec::new();
    while let Some(piece) = body.data().await.transpose()? {
        body.flow_control().release_capacity(piece.len())?;
        message.extend_from_slice(&piece);
    }
    let resources = ExportTraceServiceRequest::decode(&message[5..])?.resource_spans;
    resources
        .into_iter()
        .flat_map(|it| it.scope_spans)
        .flat_map(|it| it.spans)
        .try_for_each(|span| spans.send(span).map_err(|_| anyhow::anyhow!("the test has ended")))?;
    let mut response = respond.send_response(
        http::Response::builder().header("content-type", "application/grpc").body(())?,
        false,
    )?;
    response.send_data(Bytes::from_static(&[0; 5]), false)?;
    Ok(response.send_trailers(http::HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]))?)
}

fn traced_member(directory: &Directory, collector: &str) -> mainstay_interop::Member {
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"))
        .flag("--enable-distributed-tracing");
    start.flag(&format!("--distributed-tracing-address={collector}")).run().expect("ours is there")
}

#[test]
fn a_sampled_call_joins_the_trace_of_its_caller() {
    let directory = Directory::new("traces");
    let (runtime, address, spans) = collector();
    let member = traced_member(&directory, &address);
    runtime.block_on(async {
        let client =
            Client::connect(&member.endpoint(), &patient::options()).await.expect("it serves");
        for (trace, flags) in [(1, "00"), (2, "01")] {
            let mut request =
                tonic::Request::new(pb::PutRequest { key: "k".into(), ..Default::default() });
            request.metadata_mut().insert(
                "traceparent",
                format!("00-{trace:032x}-{:016x}-{flags}", 7).parse().expect("a header"),
            );
            client.kv().put(request).await.expect("a put");
        }
    });
    let [call, request] = [(); 2].map(|()| spans.recv_timeout(TIMEOUT).expect("a span"));
    assert_eq!(
        (&*call.name, &call.trace_id[..], &call.parent_span_id[..]),
        ("etcdserverpb.KV/Put", &2u128.to_be_bytes()[..], &7u64.to_be_bytes()[..])
    );
    assert_eq!(
        (&*request.name, request.trace_id, request.parent_span_id),
        ("put", call.trace_id, call.span_id)
    );
}

#[test]
#[ignore = "soak: needs the kube-apiserver of .ci/kubernetes"]
fn one_trace_has_spans_of_kube_apiserver_and_of_the_member() {
    let directory = Directory::new("traces");
    let (_runtime, address, spans) = collector();
    let member = traced_member(&directory, &address);
    let tracing = json!({ "apiVersion": "apiserver.config.k8s.io/v1", "kind": "TracingConfiguration", "endpoint": address, "samplingRatePerMillion": 1_000_000 });
    std::fs::write(directory.path().join("tracing"), tracing.to_string()).expect("a file");
    let flags = ["--tracing-config-file=tracing"];
    let Some(_server) = crate::kube_apiserver::start(&directory, &[member.endpoint()], &flags)
    else {
        return;
    };
    // The API server creates its own namespaces through its own API.
    let mut creations = BTreeSet::new();
    let mut transactions = BTreeSet::new();
    let deadline = std::time::Instant::now() + TIMEOUT;
    while creations.is_disjoint(&transactions) {
        let left = deadline.checked_duration_since(std::time::Instant::now());
        let span = spans.recv_timeout(left.expect("no trace has both in time")).expect("a span");
        match &*span.name {
            "Create etcd3" => creations.insert(span.trace_id),
            "txn" => transactions.insert(span.trace_id),
            _ => false,
        };
    }
}

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy").join(name)
}

fn dashboard_queries() -> Vec<String> {
    let dashboard: Value = serde_json::from_slice(
        &std::fs::read(deploy("monitoring/dashboard.json")).expect("the file"),
    )
    .expect("JSON");
    let targets = dashboard["panels"]
        .as_array()
        .expect("panels")
        .iter()
        .flat_map(|it| it["targets"].as_array().expect("targets"));
    targets
        .map(|it| it["expr"].as_str().expect("a query").replace("$__rate_interval", "1m"))
        .collect()
}

#[test]
fn promtool_takes_the_alerts_and_the_queries_of_the_dashboard() {
    let Some(promtool) = std::env::var_os("MAINSTAY_PROMTOOL") else {
        return missing("promtool", "eval \"$(.ci/peers DIR)\"");
    };
    let directory = Directory::new("promtool");
    let rules: Vec<_> = (0..)
        .zip(dashboard_queries())
        .map(|(n, query)| json!({ "record": format!("panel{n}"), "expr": query }))
        .collect();
    let file = directory.path().join("dashboard.yaml");
    std::fs::write(
        &file,
        json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string(),
    )
    .expect("a file");
    for (command, file) in [
        ("check", file),
        ("check", deploy("archive-alerts.yaml")),
        ("check", deploy("monitoring/alerts.yaml")),
        ("test", deploy("monitoring/alerts-test.yaml")),
    ] {
        let told = Command::new(&promtool)
            .args([command, "rules"])
            .arg(file)
            .output()
            .expect("promtool runs");
        assert!(
            told.status.success(),
            "{}",
            String::from_utf8_lossy(&[told.stdout, told.stderr].concat())
        );
    }
}

#[test]
fn a_member_has_every_metric_that_alerts_and_dashboard_name() {
    let directory = Directory::new("metrics");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd"))
        .flag("--prefix-quota=/a/=1GB")
        .flag("--peer-auto-tls");
    let member = start.run().expect("ours is there");
    let put = patient::etcdctl(our_program("etcdctl"))
        .args(["--endpoints", &member.endpoint(), "put", "k", "v"])
        .output();
    assert!(put.expect("etcdctl runs").status.success());
    let metrics = member.http_get("/metrics").expect("metrics");
    let queries = std::fs::read_to_string(deploy("monitoring/alerts.yaml")).expect("the file")
        + &dashboard_queries().join(" ");
    let words = queries.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let names: BTreeSet<_> = words
        .filter(|word| {
            ["etcd_", "mainstay_", "process_", "grpc_server"].iter().any(|it| word.starts_with(it))
        })
        .collect();
    let lacking: Vec<_> = names
        .iter()
        .filter(|name| !metrics.contains(&format!("# TYPE {} ", name.trim_end_matches("_bucket"))))
        .collect();
    assert!(names.len() > 20 && lacking.is_empty(), "{lacking:?}");
}
