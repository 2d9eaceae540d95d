//! The accounts of jobs, the hook, and who may do what on the web page.

use super::{Node, await_some, folder_and_key, free_port};
use api::jobs::JobInfo;
use api::{Request, Response};
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

fn mosrun(node: &Node, job: &str, script: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_mosrun"));
    command.args(["-J", job, "sh", "-c", script]).env("MIGD_SOCKET", node.folder.join("sock"));
    command
}

fn ended(node: &Node, job: &str) -> JobInfo {
    let request = Request::Jobs { since_secs: None, all: false, job: Some(job.into()), last: 1 };
    await_some("the job's end", || match node.client().call(&request) {
        Ok(Response::Jobs { mut jobs, .. }) => jobs.pop().filter(|job| job.state != "running"),
        other => panic!("{other:?}"),
    })
}

/// Whether a daemon here can learn the status of a job at all: by a pidfd, or through the connector.
fn statuses_are_told() -> bool {
    let is_first =
        fs::read_link("/proc/self/ns/pid").is_ok_and(|link| link.as_os_str() == "pid:[4026531836]");
    linux::kernel::version() >= (6, 15) || (is_first && linux::exit_status::Exits::listen().is_ok())
}

#[test]
fn the_hook_hears_of_each_job_and_an_account_outlives_a_restart() {
    if !statuses_are_told() {
        return skips::skip_this("needs Linux 6.15, or root outside of containers");
    }
    let (folder, key) = folder_and_key();
    let (hook, heard) = (folder.path().join("hook"), folder.path().join("heard"));
    let script =
        format!("#!/bin/sh\nread -r line; printf '%s %s\\n' \"$1\" \"$line\" >>{}\n", heard.display());
    fs::write(&hook, script).expect("written");
    let option = format!("--event-hook={}", hook.display());
    let start = || Node::start_with(folder.path(), "n1", free_port(), &key, &[&option]);
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o777)).expect("changed");
    assert!(start().refused().contains("other users than root can change it"));
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).expect("changed");
    let node = start();
    let own = node.snapshot().nodes.remove(0);
    assert!(own.cpus > 0.0 && own.mem_total_bytes > 0, "the first answer has figures: {own:?}");

    assert_eq!(mosrun(&node, "brief", "exit 7").status().expect("runs").code(), Some(7));
    let lines = await_some("two events", || {
        fs::read_to_string(&heard).ok().filter(|text| text.matches('\n').count() == 2)
    });
    let (kinds, events): (Vec<&str>, Vec<&str>) =
        lines.lines().filter_map(|line| line.split_once(' ')).unzip();
    let end: Value = serde_json::from_str(events[1]).expect("JSON");
    assert_eq!((kinds, &end["job"]["status"]), (vec!["job_started", "job_ended"], &json!(7)));

    // The job ends with its standard input, and so with the test.
    let mut long = mosrun(&node, "long", "read -r line").stdin(Stdio::piped()).spawn().expect("runs");
    await_some("the saved account", || node.saved_job_with("long"));
    drop(node);
    let node = start();
    let killed = node.client().call(&Request::Signal { what: "job:long".into(), signal: 9 });
    std::assert_matches!(&killed, Ok(Response::Signalled { pids }) if *pids == [long.id() as i32]);
    long.wait().expect("ends");
    await_some("the status", || (ended(&node, "long").status == Some(137)).then_some(()));
    assert_eq!(
        (ended(&node, "long").state.as_str(), ended(&node, "brief").state.as_str()),
        ("killed", "failed")
    );
}

/// Sends one request, and returns the status and the whole answer.
fn http(mut stream: impl Read + Write, head: &str, body: &Value) -> (u16, String) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let length = body.len();
    let request = format!(
        "{head}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    );
    stream.write_all(request.as_bytes()).expect("sent");
    let mut answer = Vec::new();
    // TLS may end without its last message.
    let _ = stream.read_to_end(&mut answer);
    let answer = String::from_utf8_lossy(&answer).into_owned();
    (answer.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or(0), answer)
}

fn link(node: &Node) -> String {
    match node.client().call(&Request::WebLogin) {
        Ok(Response::WebLogin { url, .. }) => url,
        other => panic!("{other:?}"),
    }
}

#[test]
fn on_loopback_actions_need_a_login_and_other_sites_get_nothing() {
    let (folder, key) = folder_and_key();
    let node = Node::start_with(folder.path(), "n1", free_port(), &key, &["--web=127.0.0.1:0"]);
    let link = link(&node);
    let (address, code) = link.trim_start_matches("http://").split_once("/#login=").expect("a link");
    let send = |head: &str, body: &Value| http(TcpStream::connect(address).expect("listens"), head, body);
    let get = |path: &str, host: &str| send(&format!("GET {path} HTTP/1.1\r\nHost: {host}"), &Value::Null);
    let post = |path: &str, more: &str, body: &Value| {
        send(&format!("POST {path} HTTP/1.1\r\nHost: {address}{more}"), body)
    };

    let (status, page) = get("/", address);
    assert!(status == 200 && page.contains("frame-ancestors 'none'"), "{page}");
    for path in ["/", "/api/stream", "/metrics"] {
        assert_eq!(get(path, "site.example").0, 403, "{path}");
    }
    let drain = json!({ "request": "drain", "node": "here" });
    assert_eq!(post("/api/request", "", &drain).0, 401);
    assert_eq!(post("/api/request", &format!("\r\nAuthorization: Bearer {code}"), &drain).0, 401);
    let (_, answer) = post("/api/login", "", &json!({ "code": code }));
    let token = answer.rsplit('"').nth(1).expect("a token");
    assert_eq!(post("/api/login", "", &json!({ "code": code })).0, 401, "a link is for one use");
    let login = format!("\r\nAuthorization: Bearer {token}");
    assert_eq!(post("/api/request", &format!("{login}\r\nOrigin: http://site.example"), &drain).0, 403);
    let block = json!({ "request": "node_switch", "switch": "block" });
    assert_eq!(post("/api/request", &login, &block).0, 400);
    let wrapped = post("/api/request", &login, &json!({ "request": "at", "node": "here", "ask": block })).1;
    assert!(wrapped.contains("not passed on"), "{wrapped}");
    let own = node.snapshot().nodes.remove(0);
    assert!(!own.draining && !own.blocked);

    assert!(mosrun(&node, "counted", "true").status().expect("runs").success());
    let history = json!({ "request": "at", "node": "n1", "ask": { "request": "history" } });
    assert!(post("/api/request", &login, &history).1.contains("\"migrations\":[]"));
    post("/api/logout", &login, &json!({}));
    assert_eq!(post("/api/request", &login, &history).0, 401);
    let metrics = get("/metrics", address).1;
    assert!(metrics.contains("\nmigd_jobs_started_total 1\n") && !metrics.contains("counted"), "{metrics}");
}

#[test]
fn other_addresses_need_tls_and_metrics_their_token() {
    let (folder, key) = folder_and_key();
    let start = |more: &[&str]| Node::start_with(folder.path(), "n1", free_port(), &key, more);
    assert!(start(&["--web=0.0.0.0:0"]).refused().contains("needs `web_cert` and `web_key`"));

    let made = rcgen::generate_simple_self_signed(["localhost".to_string()]).expect("a certificate");
    let file = |name: &str, text: String| {
        fs::write(folder.path().join(name), text).expect("written");
        format!("--{name}={}", folder.path().join(name).display())
    };
    let (cert, private) =
        (file("web-cert", made.cert.pem()), file("web-key", made.signing_key.serialize_pem()));
    let node =
        start(&["--web=127.0.0.1:0", &cert, &private, &file("metrics-token", "0123456789abcdef\n".into())]);
    let link = link(&node);
    let (address, _) =
        link.strip_prefix("https://").and_then(|rest| rest.split_once('/')).expect("a link with TLS");
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).expect("a root");
    let config =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let config = config.with_safe_default_protocol_versions().expect("versions of TLS");
    let config = std::sync::Arc::new(config.with_root_certificates(roots).with_no_client_auth());
    let scrape = |token: &str| {
        let name = "localhost".try_into().expect("a name");
        let connection = rustls::ClientConnection::new(config.clone(), name).expect("a client");
        let stream = rustls::StreamOwned::new(connection, TcpStream::connect(address).expect("listens"));
        let head = format!("GET /metrics HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}");
        http(stream, &head, &Value::Null).0
    };
    assert_eq!([scrape("0123456789abcdef"), scrape("0123456789abcdeX")], [200, 401]);
    let plain = TcpStream::connect(address).expect("listens");
    let (status, _) = http(plain, "GET / HTTP/1.1\r\nHost: localhost", &Value::Null);
    assert_eq!(status, 0, "nothing is served without TLS");
}
