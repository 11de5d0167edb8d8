//! The `traces` thread, which exports sampled calls to an OpenTelemetry collector.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use mainstay_client::{Client, ClientOptions};
use mainstay_config::{Config, TracingConfig};
use mainstay_env::Rng as _;
use mainstay_env_os::{OsRng, contain_panic, contain_panics_on_thread, threads};
use mainstay_insight::{CallTrace, InsightCollector, SpanAttribute};
use mainstay_types::limits::TRACES_WAITING_MAX;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value::Value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{
    ResourceSpans, ScopeSpans, Span, Status, span::SpanKind, status::StatusCode,
};
use tokio::sync::mpsc::{self, Receiver};

/// Maximum number of traces in one export request.
const BATCH_TRACES_MAX: usize = 256;
/// Pause after an export that failed or did not fill a batch.
const EXPORT_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for one export request, including the time to connect.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the exporter thread if tracing is enabled.
pub(crate) fn start(config: &Config, insight: &InsightCollector) -> io::Result<()> {
    let Some(config) = config.tracing.clone() else { return Ok(()) };

    let (sender, mut traces) = mpsc::channel(TRACES_WAITING_MAX);
    insight.tracer.get_or_init(|| {
        Box::new(move |trace| {
            // Calls must never wait for the collector, so drop the trace if the queue is full.
            let _ = sender.try_send(trace);
        })
    });

    let runtime = tokio::runtime::Builder::new_current_thread()
        .on_thread_start(contain_panics_on_thread)
        .enable_all()
        .build()?;
    let run_exporter = move || {
        let mut export =
            || runtime.block_on(threads::until_canceled(export_traces(&config, &mut traces)));
        while let Err(error) = contain_panic("traces", &mut export) {
            tracing::warn!(address = config.address, %error, "failed to export traces");
            if threads::sleep(EXPORT_PAUSE).is_err() {
                return;
            }
        }
    };
    threads::spawn("traces", run_exporter).map(drop)
}

async fn export_traces(config: &TracingConfig, traces: &mut Receiver<CallTrace>) {
    let attributes =
        [("service.name", &config.service_name), ("service.instance.id", &config.instance_id)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| to_key_value(name, SpanAttribute::Text(value.clone())))
            .collect();
    let resource = Some(Resource { attributes, ..Resource::default() });

    let mut batch = Vec::new();
    let mut cached_client = None;
    let mut rng = OsRng::new();
    let mut has_last_export_failed = false;
    while let batch_len @ 1.. = traces.recv_many(&mut batch, BATCH_TRACES_MAX).await {
        let spans = batch.drain(..).flat_map(|trace| build_spans(trace, &mut rng)).collect();
        let scope_spans = vec![ScopeSpans { spans, ..ScopeSpans::default() }];
        let resource_spans = vec![ResourceSpans {
            resource: resource.clone(),
            scope_spans,
            ..ResourceSpans::default()
        }];

        let export = async {
            let client = match cached_client.take() {
                Some(client) => client,
                None => Client::connect(&config.address, &ClientOptions::default()).await?,
            };
            TraceServiceClient::new(client.transport())
                .export(ExportTraceServiceRequest { resource_spans })
                .await?;
            anyhow::Ok(client)
        };
        let result = tokio::time::timeout(EXPORT_TIMEOUT, export)
            .await
            .unwrap_or_else(|timeout_error| Err(timeout_error.into()));
        match result {
            Ok(client) => cached_client = Some(client),
            // Log only the first of several consecutive failures.
            Err(error) if !has_last_export_failed => {
                tracing::warn!(address = config.address, %error, "failed to export traces")
            }
            Err(_) => {}
        }

        has_last_export_failed = cached_client.is_none();
        if has_last_export_failed || batch_len < BATCH_TRACES_MAX {
            tokio::time::sleep(EXPORT_PAUSE).await;
        }
    }
}

/// Converts a trace to spans. The call is the root, the request is its child, and the stages are
/// children of the request.
fn build_spans(trace: CallTrace, rng: &mut OsRng) -> Vec<Span> {
    // Setting the lowest bit avoids the all-zero ID, which is invalid.
    let mut generate_id = || (rng.next_u64() | 1).to_be_bytes().to_vec();
    let start_nanos = trace.start.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
    let (service, method) = trace.path[1..].split_once('/').unwrap_or_default();
    let rpc_attributes = vec![
        to_key_value("rpc.system", SpanAttribute::Text("grpc".to_owned())),
        to_key_value("rpc.service", SpanAttribute::Text(service.to_owned())),
        to_key_value("rpc.method", SpanAttribute::Text(method.to_owned())),
        to_key_value("rpc.grpc.status_code", SpanAttribute::Number(trace.code)),
    ];

    let call_span = Span {
        trace_id: trace.parent.map_or_else(
            || [generate_id(), generate_id()].concat(),
            |parent| parent.trace_id.to_be_bytes().to_vec(),
        ),
        span_id: generate_id(),
        parent_span_id: trace
            .parent
            .map(|parent| parent.span_id.to_be_bytes().to_vec())
            .unwrap_or_default(),
        name: trace.path[1..].to_owned(),
        kind: SpanKind::Server.into(),
        start_time_unix_nano: start_nanos,
        end_time_unix_nano: start_nanos + trace.duration.as_nanos() as u64,
        attributes: rpc_attributes,
        status: (trace.code != 0)
            .then(|| Status { code: StatusCode::Error.into(), ..Status::default() }),
        ..Span::default()
    };

    let mut new_child_span = |parent: &Span, name: &str| Span {
        span_id: generate_id(),
        parent_span_id: parent.span_id.clone(),
        name: name.to_owned(),
        kind: SpanKind::Internal.into(),
        attributes: Vec::new(),
        status: None,
        ..parent.clone()
    };
    let Some((name, attributes)) = trace.request else { return vec![call_span] };
    let attributes = attributes.into_iter().map(|(key, value)| to_key_value(key, value)).collect();
    let request_span = Span { attributes, ..new_child_span(&call_span, name) };

    let mut stage_spans = Vec::new();
    let mut stage_start_nanos = start_nanos;
    for stage in trace.stages {
        let span = new_child_span(&request_span, &stage.kind().as_str_name().to_lowercase());
        stage_spans.push(Span {
            start_time_unix_nano: stage_start_nanos,
            end_time_unix_nano: stage_start_nanos + stage.micros * 1000,
            ..span
        });
        stage_start_nanos += stage.micros * 1000;
    }
    [call_span, request_span].into_iter().chain(stage_spans).collect()
}

fn to_key_value(name: &str, value: SpanAttribute) -> KeyValue {
    let value = match value {
        SpanAttribute::Text(text) => Value::StringValue(text),
        SpanAttribute::Number(number) => Value::IntValue(number),
        SpanAttribute::Flag(flag) => Value::BoolValue(flag),
    };
    KeyValue {
        key: name.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
