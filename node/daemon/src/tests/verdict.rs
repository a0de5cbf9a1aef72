//! Decides whether a cell has passed, and describes its result in one line.

use std::time::Duration;

use http::StatusCode;

use super::client::Reception;
use super::mirror::{MirrorFault, NOTICE, Traffic};
use super::play::{Results, scenario_bytes};
use super::repository::Version;
use super::scenario::{Client, Event, Expectation, Scenario};

/// How much longer than a direct client a client may wait for its next byte. The rest of pacman's ten seconds is left
/// to the mirror.
const ADDED_GAP_MAX: Duration = Duration::from_secs(7);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Grade {
    Passed,
    Failed,
    /// A client has received wrong content, or some code has panicked.
    Broken,
}

pub(super) struct Verdict {
    pub(super) grade: Grade,
    pub(super) details: String,
}

pub(super) fn judge(scenario: &Scenario, results: &Results, direct: &[Option<Reception>]) -> Verdict {
    let mut judged = Vec::new();
    for (number, (client, reception)) in scenario.clients.iter().zip(&results.receptions).enumerate() {
        if has_wrong_content(scenario, client, reception) {
            let details = format!("WRONG CONTENT in {:?}: client {number} got {reception}", client.file);
            return Verdict { grade: Grade::Broken, details };
        }
        if client.expectation != Expectation::MayFail {
            judged.push((number, reception, problem(scenario, reception, direct[number].as_ref())));
        }
    }

    let failures = judged.iter().filter(|(.., problem)| problem.is_some()).count();
    let worst = judged.iter().max_by_key(|(_, reception, problem)| (problem.is_some(), reception.duration));
    let (number, reception, problem) = worst.unwrap();
    let mut details = format!("client {number} got {reception}");
    if let Some(direct) = &direct[*number] {
        details += &format!(", directly {direct}");
    }
    if let Some(problem) = problem {
        details = format!("{problem} ({failures} of {} clients fail); {details}", judged.len());
    }

    let traffic = judge_traffic(scenario, results.traffic);
    let grade = if failures > 0 { Grade::Failed } else { traffic.grade };
    Verdict { grade, details: format!("{details}; {}", traffic.details) }
}

fn has_wrong_content(scenario: &Scenario, client: &Client, reception: &Reception) -> bool {
    if !reception.status.is_some_and(|status| status.is_success()) || client.method == "HEAD" {
        return false;
    }
    // A direct client gets a mirror's notice too.
    if client.expectation == Expectation::MayFail && reception.body == NOTICE.as_bytes() {
        return false;
    }
    // A node can detect a wrong digest only at the end of a file, and then aborts the response.
    if client.file.has_digest() && !reception.is_complete {
        return false;
    }

    let mut versions = vec![Version::Old, Version::New];
    for (_, event) in &scenario.events {
        if matches!(event, Event::BreakMirror(mirror, MirrorFault::WrongBytes, _) if *mirror == client.mirror) {
            versions.push(Version::Forged);
        }
    }
    let offset = client.resumes_at.unwrap_or(0);
    let content_of = |version| {
        let content = scenario.repository.content(client.file, version)?;
        Some(content.slice(offset..client.stops_at.unwrap_or(content.len())))
    };
    let mut contents = versions.into_iter().filter_map(content_of);
    if reception.is_complete {
        !contents.any(|content| content == reception.body)
    } else {
        !contents.any(|content| content.starts_with(&reception.body))
    }
}

fn problem(scenario: &Scenario, reception: &Reception, direct: Option<&Reception>) -> Option<&'static str> {
    if !reception.is_complete {
        return Some("incomplete");
    }
    if reception.status != direct.map_or(Some(StatusCode::OK), |direct| direct.status) {
        return Some("wrong status");
    }

    let direct = direct?;
    if direct.status.is_some_and(|status| status.is_success()) && reception.body != direct.body {
        Some("another version")
    } else if reception.gap > direct.gap + ADDED_GAP_MAX {
        Some("long gap")
    } else if reception.duration > direct.duration + scenario.added_duration_max {
        Some("slow")
    } else {
        None
    }
}

fn judge_traffic(scenario: &Scenario, traffic: Traffic) -> Verdict {
    let copies = traffic.body_bytes as f64 / scenario_bytes(scenario) as f64;
    let details = format!("{copies:.2} copies in {} requests", traffic.requests);

    if let Some(limit) = scenario.copies_max.filter(|limit| copies > *limit) {
        return Verdict { grade: Grade::Failed, details: format!("{details}, but the limit is {limit:.2} copies") };
    }
    if let Some(limit) = scenario.requests_max.filter(|limit| traffic.requests > *limit) {
        return Verdict { grade: Grade::Failed, details: format!("{details}, but the limit is {limit} requests") };
    }
    Verdict { grade: Grade::Passed, details }
}
