//! The console in a browser, with upstream members and with the objects of a real API server.

use mainstay_testing::KubeApiserver;

use super::*;

#[test]
#[ignore = "needs Chromium and upstream etcd"]
fn console_shows_upstream_member_of_mixed_cluster_over_tls() {
    let kinds = [EtcdKind::Upstream, EtcdKind::Mainstay];
    let cluster = ClusterSpec::new("console", &kinds).with_mutual_tls().start();
    let write_keys = |client: Client| async move {
        for number in 0..105 {
            put(&client, format!("/app/{number:03}"), "").await;
        }
        for number in 0..25 {
            put(&client, "/counter", number.to_string()).await;
        }
        Ok(())
    };
    cluster.query(0, write_keys).expect("the keys are written");

    // The console's endpoint is the upstream member.
    let browser = Browser::start(&cluster.directory().join("chromium"));
    let mut command = etcdctl_with_certificates(&cluster);
    command.args(long_timeouts::flags());
    let (_console, link) = start_console_with(command, "");
    browser.open(&link);
    browser.assert_page("mixed-overview", "2 members are up");
    for page in ["Traffic", "Latency", "Watches", "Events"] {
        browser.click(&format!("//nav/a[.='{page}']"));
        browser.assert_page(&format!("mixed-{page}"), "of m1 are missing: it runs upstream etcd");
    }

    browser.go_to("keys?prefix=/app/");
    browser.click("//a[@rel='next']");
    browser.assert_page("mixed-keys", "Rows 101 to 105 of 105");
    assert_contains(&browser.run_footer_command(""), "/app/104");

    browser.go_to("key?key=/counter");
    browser.click("//a[@rel='next']");
    assert_eq!(browser.texts(".revisions b").len(), 5);
    assert_eq!(browser.text("pre"), "4");
    browser.assert_page("mixed-history", "m1 runs upstream etcd");

    // The keys of an upstream member come from a scan, which is reused.
    until("the list gives its age", || {
        browser.go_to("keys");
        browser.text("main .alert").contains("These keys were read")
    });
}

#[test]
#[ignore = "soak: needs Chromium, and kube-apiserver from .ci/kubernetes"]
fn soak_console_shows_objects_of_real_api_server() {
    const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-system/configmaps";

    let cluster = ClusterSpec::unmixed("console", EtcdKind::Mainstay, 1).start();
    let server = KubeApiserver::start(cluster.directory(), &[cluster.nodes[0].endpoint()], &[]);
    server.wait_ready();
    let flags =
        |color: &str| json!({ "metadata": { "name": "flags" }, "data": { "color": color } });
    server.request("POST", CONFIG_MAPS, &flags("red")).expect("the ConfigMap is created");
    server.request("PUT", &format!("{CONFIG_MAPS}/flags"), &flags("blue")).expect("it is updated");
    let secret = json!({ "metadata": { "name": "db" }, "stringData": { "password": CANARY } });
    server.request("POST", "/api/v1/namespaces/kube-system/secrets", &secret).expect("a Secret");

    let browser = Browser::start(&cluster.directory().join("chromium"));
    let (_console, link) = start_console_with(etcdctl(&cluster, ""), "");
    browser.open(&link);
    browser.go_to("storage");
    browser.assert_page("kubernetes-storage", "/registry/configmaps/");

    // What is copied is what the API server serves.
    browser.submit("search", "kube-system/flags");
    browser.click("//td/a");
    browser.assert_page("kubernetes-object", "ConfigMap v1, protobuf");
    browser.click("//a[.='with managedFields']");
    let copied: Value = serde_saphyr::from_str(&browser.copy(".value")).expect("valid YAML");
    let served = server.get(&format!("{CONFIG_MAPS}/flags")).expect("the ConfigMap exists");
    assert_eq!(copied, serde_json::from_slice::<Value>(&served).expect("valid JSON"));
    browser.click("//a[.='changes']");
    assert_eq!(browser.text(".changes li"), r#"data.color "red" → "blue""#);

    let encoded_password = mainstay_types::base64::encode(CANARY.as_bytes());
    for view in ["decoded", "with managedFields", "stored"] {
        browser.go_to(&format!("key?key=/registry/secrets/kube-system/db&view={view}"));
        browser.assert_page("kubernetes-secret", "11 bytes hidden");
        let html = browser.evaluate("document.documentElement.outerHTML").to_string();
        assert!(!html.contains(&encoded_password), "{view}");
    }
    browser.click("//a[.='decoded']");
    browser.click("//button[@id='reveal']");
    assert_contains(&browser.text("pre"), &encoded_password);
}
