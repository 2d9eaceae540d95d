//! Services and traffic on the page, and in the metrics.

use super::{ADDRESS, lab_with_page, log_in};

#[test]
fn services_routes_and_flows_are_shown() {
    if !std::path::Path::new("/usr/sbin/haproxy").exists() {
        return skips::skip_this("haproxy is not installed");
    }
    let Some((lab, mut browser)) = lab_with_page(1) else { return };
    lab.put("app.py", include_str!("../../../programs/services/app.py"));
    lab.put("asker.py", include_str!("../../../programs/services/asker.py"));
    lab.sh("node1", "cd /srv; mosctl service start web -- python3 -S app.py && mosctl route add 8080 web")
        .ok();
    lab.sh("node1", "mosctl route add 8080 web --path '/<img/src=x>'").ok();
    let _client = lab.start("node1", "cd /srv; exec python3 -S asker.py node1:8080");
    browser.window(1280, 1200, "light");
    log_in(&lab, &mut browser);
    browser.until_text("#copies", "webroot1 of 1healthynode1");
    browser.until_text("#routes", "8080http–/<img/src=x>web");
    browser.until_text("#talkers", "http1");
    browser.screenshot("network");
    browser.window(360, 700, "dark");
    assert_eq!(browser.value("document.documentElement.scrollWidth"), 360);
    for wanted in [
        "migd_service_copies_healthy{service=\"web\"} 1",
        "migd_flows{protocol=\"http\"}",
        "migd_route_requests_total{service=\"web\"}",
    ] {
        lab.until("node1", &format!("curl -sSf http://{ADDRESS}/metrics | grep -F '{wanted}'"));
    }
}
