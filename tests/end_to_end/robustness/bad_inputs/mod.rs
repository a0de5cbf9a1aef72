//! Tests the malformed requests and upstream responses in `cases.json` with every request form that a node accepts.
//! Each test has its own network namespace, with listeners on addresses that the node must never contact.

mod cases;
mod fixtures;
mod mutations;
mod origin;
mod player;
mod script;
mod verdict;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cases::{ApplicableUrlForms, BadInputCase, MisbehavingSide, ScriptPlaceholders};
use fixtures::{
    PACKAGE_PATH, assert_node_behaved_safely, check_node_still_serves, run_in_isolated_network, start_origin_and_node,
};
use origin::Origin;
use player::Timeouts;
use verdict::Transcript;

/// The number of cases that run concurrently.
const CONCURRENT_CASES: usize = 12;

/// The form in which requests are sent to the node.
#[derive(Debug, Clone, Copy)]
enum RequestUrlForm {
    /// The request target is an absolute URL.
    Forward,
    /// The request target is `/HOST/path`.
    Mirror,
}

#[test]
#[ignore = "needs root and iproute2"]
fn malformed_http_for_non_package_proxy_urls_is_handled_safely() {
    run_in_isolated_network(|| {
        run_malformed_http_cases(&[(RequestUrlForm::Forward, "")], &|url_forms| {
            matches!(url_forms, ApplicableUrlForms::Everywhere | ApplicableUrlForms::Forward)
        })
    });
}

/// With `other = "rfc9111"`, the node also caches files that are not packages.
#[test]
#[ignore = "needs root and iproute2"]
fn malformed_http_is_handled_safely_when_all_content_is_cached() {
    let is_selected = |url_forms| matches!(url_forms, ApplicableUrlForms::Everywhere | ApplicableUrlForms::Forward);
    run_in_isolated_network(move || {
        run_cases_with_config("[freshness]\nother = \"rfc9111\"\n", &[(RequestUrlForm::Forward, "")], &is_selected)
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn malformed_http_for_package_proxy_urls_is_handled_safely() {
    run_in_isolated_network(|| {
        run_malformed_http_cases(&[(RequestUrlForm::Forward, PACKAGE_PATH)], &|url_forms| {
            matches!(url_forms, ApplicableUrlForms::Everywhere | ApplicableUrlForms::Forward)
        })
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn malformed_http_for_non_package_mirror_urls_is_handled_safely() {
    run_in_isolated_network(|| {
        run_malformed_http_cases(&[(RequestUrlForm::Mirror, "")], &|url_forms| {
            matches!(url_forms, ApplicableUrlForms::Everywhere | ApplicableUrlForms::Mirror)
        })
    });
}

#[test]
#[ignore = "needs root and iproute2"]
fn malformed_http_for_package_mirror_urls_is_handled_safely() {
    run_in_isolated_network(|| {
        run_malformed_http_cases(&[(RequestUrlForm::Mirror, PACKAGE_PATH)], &|url_forms| {
            matches!(url_forms, ApplicableUrlForms::Everywhere | ApplicableUrlForms::Mirror)
        })
    });
}

/// The slow test cases run concurrently, because each of them waits for one of the node's timeouts.
#[test]
#[ignore = "needs root and iproute2"]
fn stalled_clients_and_servers_time_out() {
    run_in_isolated_network(|| {
        run_malformed_http_cases(
            &[(RequestUrlForm::Forward, ""), (RequestUrlForm::Forward, PACKAGE_PATH)],
            &|url_forms| url_forms == ApplicableUrlForms::Slow,
        )
    });
}

fn run_malformed_http_cases(forms: &[(RequestUrlForm, &str)], is_selected: &dyn Fn(ApplicableUrlForms) -> bool) {
    run_cases_with_config("", forms, is_selected);
}

/// Runs the cases against a node with the extra configuration `more`. If `more` is not empty, the node is expected to
/// cache all cacheable responses.
fn run_cases_with_config(
    more: &str,
    forms: &[(RequestUrlForm, &str)],
    is_selected: &dyn Fn(ApplicableUrlForms) -> bool,
) {
    let (origin, mut node) = start_origin_and_node(more);
    let cases = cases::all_cases();
    let chosen: Vec<_> = cases.iter().filter(|case| is_selected(case.url_forms)).collect();
    let work: Vec<_> = forms.iter().flat_map(|form| chosen.iter().map(move |case| (*case, *form))).collect();
    let failures = run_cases_concurrently(&work, &node.address(), &origin, !more.is_empty());
    let table: String = failures.iter().map(|row| format!("{row}\n")).collect();
    assert!(failures.is_empty(), "{} of {} fail\n{table}", failures.len(), work.len());
    assert_node_behaved_safely(&mut node, &origin);
}

/// Runs the cases and returns a table row for each failure, in the order of `work`.
fn run_cases_concurrently(
    work: &[(&BadInputCase, (RequestUrlForm, &str))],
    node: &str,
    origin: &Arc<Origin>,
    stores_all: bool,
) -> Vec<String> {
    let next = AtomicUsize::new(0);
    // Slow cases mostly wait, so run all of them at once.
    let worker_count = if work.iter().all(|(case, _)| case.url_forms == ApplicableUrlForms::Slow) {
        work.len()
    } else {
        CONCURRENT_CASES
    };
    let player = || {
        let mut rows = Vec::new();
        while let Some((index, (case, form))) = {
            let index = next.fetch_add(1, Ordering::Relaxed);
            work.get(index).map(|item| (index, item))
        } {
            rows.extend(run_case(case, *form, index, node, origin, stores_all).err().map(|row| (index, row)));
        }
        rows
    };
    let mut rows: Vec<_> = std::thread::scope(|scope| {
        let running: Vec<_> = (0..worker_count).map(|_| scope.spawn(player)).collect();
        running.into_iter().flat_map(|player| player.join().expect("the worker did not panic")).collect()
    });
    rows.sort();
    rows.into_iter().map(|(_, row)| row).collect()
}

/// Runs one test case with a URL path that no other case uses. On failure, returns a line for the failure report.
fn run_case(
    case: &BadInputCase,
    (form, suffix): (RequestUrlForm, &str),
    index: usize,
    node: &str,
    origin: &Origin,
    stores_all: bool,
) -> Result<(), String> {
    let authority = origin.authority();
    let (base, host) = match form {
        RequestUrlForm::Forward => (format!("http://{authority}"), authority.clone()),
        RequestUrlForm::Mirror => (format!("/{authority}"), node.to_owned()),
    };
    let forbidden_port = origin.forbidden_port();
    let placeholders = ScriptPlaceholders {
        base: base.clone(),
        host,
        forbidden_port,
        node: node.to_owned(),
        origin_port: origin.port,
    };
    let marker = format!("mark{index:03}");
    let path = format!("/{marker}{suffix}");
    let plain = placeholders.expand(&format!("GET {{BASE}}{path} HTTP/1.1\r\nHost: {{HOST}}\r\n\r\n"));
    let scripts = match case.from {
        MisbehavingSide::Client => {
            placeholders.expand(&case.raw).replace("{P}", &path).split("<<NEXT>>").map(str::to_owned).collect()
        }
        MisbehavingSide::Upstream => {
            // In the origin's response, `{HOST}` is always the origin, regardless of the request form.
            origin.set_scripted_response(
                &marker,
                ScriptPlaceholders { host: authority.clone(), ..placeholders }.expand(&case.raw),
            );
            vec![plain.clone()]
        }
    };
    let (timeout, follow_up_timeout) = match case.url_forms {
        ApplicableUrlForms::Slow => (Timeouts::SLOW_CASE, Timeouts::FOLLOW_UP_REQUEST),
        _ => (Timeouts::ORDINARY, Timeouts::ORDINARY),
    };
    let forbidden_before = origin.forbidden_connections().len();
    let exchanges = scripts.iter().map(|script| player::run_client_script(node, script, timeout)).collect();
    let origin_requests = origin.requests_containing(&marker);
    let follow_up =
        case.also.iter().any(|token| matches!(token.as_str(), "not-cached" | "no-cookie-replay")).then(|| {
            let exchange = player::run_client_script(
                node,
                &plain.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n"),
                follow_up_timeout,
            );
            (exchange, origin.requests_containing(&marker).len() > origin_requests.len())
        });
    let reached_forbidden_address = origin.forbidden_connections().len() > forbidden_before;
    let stored = stores_all || !suffix.is_empty();
    let transcript =
        Transcript { case, exchanges, origin_requests, follow_up, base, authority, stored, reached_forbidden_address };
    let verdict = transcript.verdict().and_then(|()| check_node_still_serves(node, origin, index));
    verdict.map_err(|failure| {
        format!("{:32} {failure}\n    got  {}\n    why  {}", case.name, transcript.summary(), case.why)
    })
}
