//! Tests for `--discovery URL` against a fake v2 keys API. The tests in `mainstay-end-to-end` use
//! upstream etcd as the discovery service.

use super::{expect_bootstrap_error, expect_new_cluster, strip_ids_and_sort};
use crate::fakes::{FakePeer, FakeResolver, FakeResponse, ok_response};

/// Returns the ID that `token` produces for a member at `http://localhost:2380`.
fn local_member_id(token: &str) -> String {
    mainstay_membership::member_id(&["http://localhost:2380".to_owned()], token, None).to_string()
}

const GET_QUERY: &str = "quorum=false&recursive=false&sorted=false";

fn response_with_index(body: &str, index: u64) -> FakeResponse {
    ok_response(body).with_header("X-Etcd-Index", &index.to_string())
}

fn queue_size_response(service: &FakePeer, body: &str) {
    service.queue_response(&format!("GET /v2/keys/d/_config/size?{GET_QUERY}"), ok_response(body));
}

fn node_json(name: &str, value: &str, index: u64) -> String {
    format!(
        "{{\"key\":\"/d/{name}\",\"value\":\"{value}\",\"modifiedIndex\":{index},\"createdIndex\":{index}}}"
    )
}

fn queue_directory_response(service: &FakePeer, nodes: &[String], index: u64) {
    let body = format!(
        "{{\"action\":\"get\",\"node\":{{\"key\":\"/d\",\"dir\":true,\"nodes\":[{}]}}}}",
        nodes.join(",")
    );
    service
        .queue_response(&format!("GET /v2/keys/d?{GET_QUERY}"), response_with_index(&body, index));
}

fn queue_registration_responses(service: &FakePeer, local_id: &str, index: u64) {
    let body = format!(
        "{{\"action\":\"create\",\"node\":{}}}",
        node_json(local_id, "default=http://localhost:2380", index)
    );
    service.queue_response(
        &format!("PUT /v2/keys/d/{local_id}?prevExist=false"),
        FakeResponse::new(201, &body),
    );
    service.queue_response(
        &format!("GET /v2/keys/d/{local_id}?recursive=false&wait=true&waitIndex={index}"),
        ok_response(&body),
    );
}

#[test]
fn v2_discovery_registers_and_waits_for_remaining_members() {
    let discovery_service = FakePeer::start();
    let url = format!("{}/v2/keys/d", discovery_service.url());
    let local_id = local_member_id(&url);

    queue_size_response(&discovery_service, "{\"node\":{\"value\":\"3\"}}");
    let config_node = node_json("_config", "", 1);
    let first_node = node_json("a1", "a=http://a:1", 5);
    queue_directory_response(&discovery_service, &[config_node.clone(), first_node.clone()], 6);
    queue_registration_responses(&discovery_service, &local_id, 7);
    let local_node = node_json(&local_id, "default=http://localhost:2380", 7);
    queue_directory_response(&discovery_service, &[local_node, config_node, first_node], 9);

    // The first watch closes without an event, as an idle watch on etcd eventually does.
    let watch_request = "GET /v2/keys/d?recursive=true&wait=true&waitIndex=10";
    discovery_service.queue_response(watch_request, ok_response(""));
    discovery_service.queue_response(
        watch_request,
        ok_response(&format!("{{\"node\":{}}}", node_json("b1", "b=http://b:1", 12))),
    );

    let discovery_flag = format!("--discovery={url}");
    let members = expect_new_cluster(&[&discovery_flag], FakeResolver::default());
    assert_eq!(
        strip_ids_and_sort(&members),
        ["a http://a:1", "b http://b:1", "default http://localhost:2380"]
    );

    let requests = discovery_service.requests();
    let expected_put = format!(
        "PUT /v2/keys/d/{local_id}?prevExist=false value=default%3Dhttp%3A%2F%2Flocalhost%3A2380"
    );
    assert_eq!(requests[2], expected_put, "{requests:?}");
    assert_eq!(requests.iter().filter(|line| *line == watch_request).count(), 2, "{requests:?}");
}

#[test]
fn v2_discovery_reports_full_cluster_and_invalid_size() {
    // The size response, the registered members with their indexes, and the expected message.
    type Case = (&'static str, &'static [(&'static str, u64)], &'static str);
    let cases: [Case; 7] = [
        ("{\"node\":{\"value\":\"2\"}}", &[("a1", 5), ("b1", 6)], "discovery: cluster is full"),
        ("{\"node\":{\"value\":\"none\"}}", &[], "discovery: size key is bad"),
        ("{\"node\":{\"value\":\"0\"}}", &[], "discovery: size key is bad"),
        ("{\"node\":{\"value\":\"-1\"}}", &[], "discovery: size key is bad"),
        ("{\"node\":{\"value\":\"9999999\"}}", &[], "discovery: size key is bad"),
        ("not json", &[], "discovery: bad discovery endpoint"),
        ("", &[], "client: response body is empty"),
    ];

    for (size_body, nodes, message) in cases {
        let discovery_service = FakePeer::start();
        queue_size_response(&discovery_service, size_body);
        let nodes: Vec<String> = nodes
            .iter()
            .map(|(name, index)| node_json(name, &format!("{name}=http://{name}:1"), *index))
            .collect();
        queue_directory_response(&discovery_service, &nodes, 9);

        let discovery_flag = format!("--discovery={}/v2/keys/d", discovery_service.url());
        let error = expect_bootstrap_error(&[&discovery_flag], FakeResolver::default());
        assert_eq!(error, format!("failed to join discovery cluster ({message})"), "{size_body}");
    }
}

#[test]
fn v2_discovery_rejects_invalid_url() {
    for (url, message) in
        [("http://h:1/v2?x", "discovery: invalid URL"), ("h", "discovery: invalid URL")]
    {
        let error =
            expect_bootstrap_error(&[&format!("--discovery={url}")], FakeResolver::default());
        assert_eq!(error, format!("failed to join discovery cluster ({message})"));
    }
}

#[test]
fn v2_discovery_rejects_already_registered_id() {
    let discovery_service = FakePeer::start();
    let url = format!("{}/v2/keys/d", discovery_service.url());
    let local_id = local_member_id(&url);
    queue_size_response(&discovery_service, "{\"node\":{\"value\":\"1\"}}");
    queue_directory_response(&discovery_service, &[], 4);
    let error_body =
        "{\"errorCode\":105,\"message\":\"Key already exists\",\"cause\":\"/d/x\",\"index\":9}";
    discovery_service.queue_response(
        &format!("PUT /v2/keys/d/{local_id}?prevExist=false"),
        FakeResponse::new(412, error_body),
    );

    let error = expect_bootstrap_error(&[&format!("--discovery={url}")], FakeResolver::default());
    assert_eq!(error, "failed to join discovery cluster (discovery: found duplicate id)");
}

#[test]
fn v2_discovery_reports_missing_size_key() {
    let error_body =
        "{\"errorCode\":100,\"message\":\"Key not found\",\"cause\":\"/d\",\"index\":9}";
    let discovery_service = FakePeer::start();
    let response = FakeResponse::new(404, error_body);
    discovery_service.queue_response(&format!("GET /v2/keys/d/_config/size?{GET_QUERY}"), response);
    let error = expect_bootstrap_error(
        &[&format!("--discovery={}/v2/keys/d", discovery_service.url())],
        FakeResolver::default(),
    );
    assert_eq!(error, "failed to join discovery cluster (100: Key not found (/d) [9])");
}

#[test]
fn v2_discovery_retries_server_errors_then_rejects_duplicate_name() {
    let discovery_service = FakePeer::start();
    let url = format!("{}/v2/keys/d", discovery_service.url());
    let local_id = local_member_id(&url);
    let size_request = format!("GET /v2/keys/d/_config/size?{GET_QUERY}");
    discovery_service.queue_response(&size_request, FakeResponse::new(503, "{}"));
    discovery_service.queue_response(&size_request, FakeResponse::new(500, "{}"));
    queue_size_response(&discovery_service, "{\"node\":{\"value\":\"2\"}}");
    let same_name_node = node_json("a1", "default=http://a:1", 5);
    queue_directory_response(&discovery_service, std::slice::from_ref(&same_name_node), 6);
    queue_registration_responses(&discovery_service, &local_id, 7);
    queue_directory_response(
        &discovery_service,
        &[node_json(&local_id, "default=http://localhost:2380", 7), same_name_node],
        9,
    );

    let error = expect_bootstrap_error(&[&format!("--discovery={url}")], FakeResolver::default());
    assert_eq!(error, "failed to join discovery cluster (discovery: found duplicate name)");
}

#[test]
fn v2_discovery_follows_redirect() {
    let origin = FakePeer::start();
    let redirect_target = FakePeer::start();
    let url = format!("{}/v2/keys/d", origin.url());
    let local_id = local_member_id(&url);
    let location = format!("{}/v2/keys/d/_config/size?{GET_QUERY}", redirect_target.url());
    let redirect = FakeResponse::new(307, "").with_header("Location", &location);
    origin.queue_response(&format!("GET /v2/keys/d/_config/size?{GET_QUERY}"), redirect);
    queue_size_response(&redirect_target, "{\"node\":{\"value\":\"1\"}}");
    queue_directory_response(&origin, &[], 6);
    queue_registration_responses(&origin, &local_id, 7);
    queue_directory_response(
        &origin,
        &[node_json(&local_id, "default=http://localhost:2380", 7)],
        9,
    );

    assert_eq!(
        expect_new_cluster(&[&format!("--discovery={url}")], FakeResolver::default()).len(),
        1
    );
}

#[test]
fn v2_discovery_retries_after_too_many_redirects() {
    let discovery_service = FakePeer::start();
    let path = format!("/v2/keys/d/_config/size?{GET_QUERY}");
    for _ in 0..11 {
        let location = format!("{}{path}", discovery_service.url());
        let redirect = FakeResponse::new(302, "").with_header("Location", &location);
        discovery_service.queue_response(&format!("GET {path}"), redirect);
    }
    // The retry receives an invalid body, which stops the discovery.
    queue_size_response(&discovery_service, "never");

    let error = expect_bootstrap_error(
        &[&format!("--discovery={}/v2/keys/d", discovery_service.url())],
        FakeResolver::default(),
    );
    assert_eq!(error, "failed to join discovery cluster (discovery: bad discovery endpoint)");
    assert_eq!(discovery_service.requests().len(), 12);
}

#[test]
fn v2_discovery_sends_absolute_urls_to_proxy() {
    let proxy = FakePeer::start();
    let url = "http://discovery.invalid/v2/keys/d";
    let local_id = local_member_id(url);
    let base_url = "http://discovery.invalid:80";
    let queue_response = |request: &str, response: FakeResponse| {
        proxy.queue_response(&request.replace(" /", &format!(" {base_url}/")), response);
    };

    queue_response(
        &format!("GET /v2/keys/d/_config/size?{GET_QUERY}"),
        ok_response("{\"node\":{\"value\":\"1\"}}"),
    );
    let local_node = node_json(&local_id, "default=http://localhost:2380", 7);
    let format_directory = |nodes: &str| {
        format!(
            "{{\"action\":\"get\",\"node\":{{\"key\":\"/d\",\"dir\":true,\"nodes\":[{nodes}]}}}}"
        )
    };
    queue_response(
        &format!("GET /v2/keys/d?{GET_QUERY}"),
        response_with_index(&format_directory(""), 6),
    );
    let create_body = format!("{{\"action\":\"create\",\"node\":{local_node}}}");
    queue_response(
        &format!("PUT /v2/keys/d/{local_id}?prevExist=false"),
        FakeResponse::new(201, &create_body),
    );
    queue_response(
        &format!("GET /v2/keys/d/{local_id}?recursive=false&wait=true&waitIndex=7"),
        ok_response(&create_body),
    );
    queue_response(
        &format!("GET /v2/keys/d?{GET_QUERY}"),
        response_with_index(&format_directory(&local_node), 9),
    );

    let flags = [format!("--discovery={url}"), format!("--discovery-proxy={}", proxy.url())];
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    assert_eq!(expect_new_cluster(&flags, FakeResolver::default()).len(), 1);
    assert!(
        proxy.requests().iter().all(|request| request.contains(base_url)),
        "{:?}",
        proxy.requests()
    );

    let error =
        expect_bootstrap_error(&[flags[0], "--discovery-proxy=h:x"], FakeResolver::default());
    assert_eq!(error, "failed to join discovery cluster (invalid proxy address \"h:x\")");
}
