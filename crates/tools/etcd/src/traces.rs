//! The thread `traces`, which sends sampled calls to a collector of OpenTelemetry.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use mainstay_client::{Client, Options};
use mainstay_config::{Config, TracingConfig};
use mainstay_env::Rng as _;
use mainstay_env_os::{OsRng, contain, contain_thread};
use mainstay_insight::{Attribute, Insight, Trace};
use mainstay_types::limits::TRACES_WAITING_MAX;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value::Value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{
    ResourceSpans, ScopeSpans, Span, Status, span::SpanKind, status::StatusCode,
};
use tokio::sync::mpsc::{self, Receiver};

/// Traces of one request to the collector.
const BATCH_TRACES_MAX: usize = 256;
/// Pause after a request that was not full, or has failed.
const PAUSE: Duration = Duration::from_secs(1);
/// Time for one request.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the thread, if tracing is on.
pub(crate) fn start(config: &Config, insight: &Insight) -> io::Result<()> {
    let Some(config) = config.tracing.clone() else { return Ok(()) };
    let (sender, mut traces) = mpsc::channel(TRACES_WAITING_MAX);
    // No call waits for the collector, so a full queue drops the trace.
    insight.tracer.get_or_init(|| Box::new(move |trace| drop(sender.try_send(trace))));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .on_thread_start(contain_thread)
        .enable_all()
        .build()?;
    let export = move || {
        while let Err(error) = contain("traces", || runtime.block_on(run(&config, &mut traces))) {
            tracing::warn!(address = config.address, %error, "failed to export traces");
            std::thread::sleep(PAUSE);
        }
    };
    std::thread::Builder::new().name("traces".into()).spawn(export).map(drop)
}

async fn run(config: &TracingConfig, traces: &mut Receiver<Trace>) {
    let names =
        [("service.name", &config.service_name), ("service.instance.id", &config.instance_id)];
    let names = names.into_iter().filter(|(_, value)| !value.is_empty());
    let attributes =
        names.map(|(name, value)| attribute((name, Attribute::Text(value.clone())))).collect();
    let resource = Some(Resource { attributes, ..Resource::default() });
    let mut batch = Vec::new();
    let mut client = None;
    let mut rng = OsRng::new();
    let mut has_failed = false;
    while let count @ 1.. = traces.recv_many(&mut batch, BATCH_TRACES_MAX).await {
        let spans = batch.drain(..).flat_map(|trace| spans(trace, &mut rng)).collect();
        let scope_spans = vec![ScopeSpans { spans, ..ScopeSpans::default() }];
        let resource_spans = vec![ResourceSpans {
            resource: resource.clone(),
            scope_spans,
            ..ResourceSpans::default()
        }];
        let export = async {
            let connected = match client.take() {
                Some(connected) => connected,
                None => Client::connect(&config.address, &Options::default()).await?,
            };
            TraceServiceClient::new(connected.transport())
                .export(ExportTraceServiceRequest { resource_spans })
                .await?;
            anyhow::Ok(connected)
        };
        match tokio::time::timeout(EXPORT_TIMEOUT, export)
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            Ok(connected) => client = Some(connected),
            Err(error) if !has_failed => {
                tracing::warn!(address = config.address, %error, "failed to export traces")
            }
            Err(_) => {}
        }
        has_failed = client.is_none();
        if has_failed || count < BATCH_TRACES_MAX {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Returns the span of the call, below it that of the request, and below that its stages.
fn spans(trace: Trace, rng: &mut OsRng) -> Vec<Span> {
    let mut id = || (rng.next_u64() | 1).to_be_bytes().to_vec();
    let start = trace.start.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    let (service, method) = trace.path[1..].split_once('/').unwrap_or_default();
    let rpc = [("rpc.system", "grpc"), ("rpc.service", service), ("rpc.method", method)]
        .map(|(name, text)| (name, Attribute::Text(text.to_owned())));
    let call = Span {
        trace_id: trace
            .parent
            .map_or_else(|| [id(), id()].concat(), |it| it.trace_id.to_be_bytes().to_vec()),
        span_id: id(),
        parent_span_id: trace
            .parent
            .map(|it| it.span_id.to_be_bytes().to_vec())
            .unwrap_or_default(),
        name: trace.path[1..].to_owned(),
        kind: SpanKind::Server.into(),
        start_time_unix_nano: start,
        end_time_unix_nano: start + trace.took.as_nanos() as u64,
        attributes: rpc
            .into_iter()
            .chain([("rpc.grpc.status_code", Attribute::Number(trace.code))])
            .map(attribute)
            .collect(),
        status: (trace.code != 0)
            .then(|| Status { code: StatusCode::Error.into(), ..Status::default() }),
        ..Span::default()
    };
    let mut child = |parent: &Span, name: &str| Span {
        span_id: id(),
        parent_span_id: parent.span_id.clone(),
        name: name.to_owned(),
        kind: SpanKind::Internal.into(),
        attributes: Vec::new(),
        status: None,
        ..parent.clone()
    };
    let Some((name, attributes)) = trace.request else { return vec![call] };
    let request =
        Span { attributes: attributes.into_iter().map(attribute).collect(), ..child(&call, name) };
    let mut all = Vec::new();
    let mut time = start;
    for stage in trace.stages {
        let span = child(&request, &stage.kind().as_str_name().to_lowercase());
        all.push(Span {
            start_time_unix_nano: time,
            end_time_unix_nano: time + stage.micros * 1000,
            ..span
        });
        time += stage.micros * 1000;
    }
    [call, request].into_iter().chain(all).collect()
}

fn attribute((name, value): (&str, Attribute)) -> KeyValue {
    let value = match value {
        Attribute::Text(text) => Value::StringValue(text),
        Attribute::Number(number) => Value::IntValue(number),
        Attribute::Flag(flag) => Value::BoolValue(flag),
    };
    KeyValue {
        key: name.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
