//! The pages of the web UI. They work without JavaScript, which adds live updates and a chart to the overview. Pages
//! contain no inline scripts or styles, and all untrusted text is escaped.

mod markup;
mod sections;

use std::collections::BTreeMap;

use serde::Serialize;

use super::setup;
use crate::family;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::telemetry::history::{Series, TrafficTotals};
use crate::telemetry::status::{Explanation, Health, Status};
use markup::{HtmlEscaped, Markup, command_block, format_duration, push, text};
use sections::SECTIONS;

/// The content of the overview.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    pub status: &'a Status,
    pub health: &'a Health,
    /// Traffic of the last hours, the latest first.
    pub hours: &'a [(Timestamp, TrafficTotals)],
    pub now: Timestamp,
}

/// A live update for the overview.
#[derive(Serialize)]
struct Event<'a> {
    /// The current HTML of each section, by element ID.
    sections: BTreeMap<&'static str, Markup>,
    up: String,
    /// The most recent traffic rates in the one-hour series.
    recent: &'a Series,
}

/// The overview at `/-/`.
pub(super) fn overview_page(view: &View<'_>) -> Markup {
    let node = &view.status.node;
    let mut out = page_header(&node.name, "Overview", Page::Overview);
    push(
        &mut out,
        format_args!(
            "<p class=about>imirror {} at {}, up <span id=up>{}</span> <span id=live role=status></span></p>\n\
             <noscript><p class=about>Reload the page to update the numbers.</p></noscript>\n",
            HtmlEscaped(&node.version),
            HtmlEscaped(&node.address),
            format_uptime(view),
        ),
    );
    for section in SECTIONS {
        let body = (section.render)(view);
        let hidden = if body.is_empty() { " hidden" } else { "" };
        match section.heading {
            "" => push(&mut out, format_args!("<div id={}{hidden}><div class=body>{body}</div></div>\n", section.id)),
            heading => push(
                &mut out,
                format_args!(
                    "<section id={0} aria-labelledby={0}-heading{hidden}><h2 id={0}-heading>{heading}</h2>\
                     <div class=body>{body}</div></section>\n",
                    section.id
                ),
            ),
        }
        if section.id == "figures" {
            out += CHART_HTML;
            out += &search_form("");
        }
    }
    out + PAGE_FOOTER
}

/// The chart section, which stays hidden without JavaScript.
const CHART_HTML: &str = "\
<section id=chart aria-labelledby=chart-heading hidden><h2 id=chart-heading>Traffic by source</h2>\
<div class=spans role=group aria-label=\"Time span\">\
<button type=button data-span=hour aria-pressed=true>Hour</button>\
<button type=button data-span=days aria-pressed=false>Two days</button>\
<button type=button data-span=month aria-pressed=false>Month</button></div>\
<div id=plot></div><p class=unseen>A table at the end of the page shows the same data.</p></section>\n";

/// Returns a live update for the overview, as JSON.
pub fn update_event(view: &View<'_>, recent: &Series) -> String {
    let sections = SECTIONS.into_iter().map(|section| (section.id, (section.render)(view))).collect();
    serde_json::to_string(&Event { sections, up: format_uptime(view), recent }).unwrap_or_default()
}

fn format_uptime(view: &View<'_>) -> String {
    format_duration(view.now.since(view.status.node.started))
}

/// Renders `/-/why`, which explains how the files that match `name` were served.
pub(super) fn explanation_page(
    status: &Status,
    name: &str,
    why: &Result<Explanation, Fault>,
    now: Timestamp,
) -> Markup {
    let mut out = page_header(&status.node.name, "Find a file", Page::Why);
    out += &search_form(name.trim());
    let ago = |at: Timestamp| format!("{} ago", format_duration(now.since(at)));
    match why {
        Err(fault) => push(&mut out, format_args!("<p class=bad>{}</p>", HtmlEscaped(&fault.to_string()))),
        Ok(why) if why.found.is_empty() && !name.trim().is_empty() => push(
            &mut out,
            format_args!(
                "<p>No client has requested <strong>{}</strong>, and no known repository lists it. Check the spelling.</p>",
                HtmlEscaped(name.trim())
            ),
        ),
        Ok(why) => {
            for (i, found) in why.found.iter().enumerate() {
                push(
                    &mut out,
                    format_args!(
                        "<section aria-labelledby=found{i}><h2 id=found{i}>{}</h2><dl class=facts>",
                        HtmlEscaped(found.file())
                    ),
                );
                let url = ("URL", found.now.url.clone());
                for (name, line) in std::iter::once(url).chain(found.lines(ago, markup::format_bytes)) {
                    push(&mut out, format_args!("<dt>{name}</dt><dd>{}</dd>", HtmlEscaped(&line)));
                }
                out += "</dl></section>\n";
            }
            if why.more > 0 {
                push(&mut out, format_args!("<p class=more>and {} more with this name</p>", why.more));
            }
        }
    }
    out + PAGE_FOOTER
}

/// Renders the search form for files.
fn search_form(name: &str) -> Markup {
    format!(
        "<form action=/-/why role=search><label for=name>Search for</label>\
         <input id=name name=name type=search value=\"{}\" placeholder=\"package, file or URL\" required maxlength=1000>\
         <button>Search</button></form>\n",
        HtmlEscaped(name)
    )
}

/// Renders `/-/clients`, the client setup instructions. `address` is the address by which the user reached this node.
pub(super) fn clients_page(status: &Status, address: &str, checked_command: &str) -> Markup {
    let mut out = page_header(&status.node.name, "Set up a client", Page::Clients);
    push(
        &mut out,
        format_args!(
            "<p class=lead>Run this on a client. Its package managers then try this node first, and fall back to upstream when the node is down.</p>\n{}\n\
             <p>The script adds hooks for the package managers and may install a dnf5 plugin. For container tools, pip, Flatpak and \
             OSTree, it edits their settings and starts a local service. It prints what is cached from now on, and how to undo the setup. Without <code>curl</code>, use <code>wget -qO- \
             http://{1}/-/setup</code> instead. On a machine that has only apt, run:</p>\n{2}\n\
             <p>The script comes over plain HTTP and runs as root. If you do not trust the network, use this command, which checks the script \
             first. Copy the command from <code>imirror site show</code> on the node itself:</p>\n{3}\n\
             <h2>Manual setup</h2><p>These settings use the node as a proxy. Only plain HTTP is cached, and clients fail while the node is down.</p>\n",
            command_block(&text(&setup::command(address))),
            HtmlEscaped(address),
            command_block(&text(&format!(
                "/usr/lib/apt/apt-helper download-file http://{address}/-/setup /tmp/setup && sudo sh /tmp/setup"
            ))),
            command_block(&text(checked_command))
        ),
    );
    for client in family::clients() {
        push(
            &mut out,
            format_args!(
                "<section aria-labelledby={0}><h2 id={0}>{1}</h2>{2}</section>\n",
                client.name,
                text(client.title),
                // The template is trusted and must not be truncated, so only the address is escaped.
                command_block(setup::manual_setup(client, &text(address)).trim_end())
            ),
        );
    }
    // Skip automatically discovered repositories, which are named by their URL and have no short path.
    let configured = status.repos.iter().filter(|repo| !repo.name.contains('/'));
    let urls: String =
        configured.map(|repo| format!("http://{}/{}/\n", HtmlEscaped(address), HtmlEscaped(&repo.name))).collect();
    if !urls.is_empty() {
        push(
            &mut out,
            format_args!(
                "<section aria-labelledby=repos><h2 id=repos>Repositories that this node mirrors</h2>{}</section>\n",
                command_block(urls.trim_end())
            ),
        );
    }
    push(
        &mut out,
        format_args!(
            "<section aria-labelledby=lists><h2 id=lists>Mirror lists and proxy auto-configuration</h2>\
             <p>Replace HOST/PATH with your current mirror. Each list contains the nodes that are up, least busy first, followed by \
             the mirror itself as a fallback.</p>{}</section>\n",
            command_block(&format!(
                "# dnf: metalink=\nhttp://{0}/-/metalink/HOST/PATH\n\n# apt: mirror+http: in place of http:\n\
                 http://{0}/-/mirrors/HOST/PATH.txt\n\n# browsers and desktops: automatic proxy configuration\n\
                 http://{0}/-/proxy.pac",
                HtmlEscaped(address)
            ))
        ),
    );
    out + PAGE_FOOTER
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Page {
    Overview,
    Clients,
    Why,
}

fn page_header(name: &str, title: &str, page: Page) -> Markup {
    let here = |is: Page| if is == page { " aria-current=page" } else { "" };
    let chart = match page {
        Page::Overview => {
            "<link rel=stylesheet href=/-/assets/uplot.css><script src=/-/assets/uplot.js defer></script>"
        }
        Page::Clients | Page::Why => "",
    };
    format!(
        "<!doctype html>\n<html lang=en><head><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width, initial-scale=1\">\
         <meta name=color-scheme content=\"light dark\"><title>{title}, {0}: imirror</title>\
         <link rel=icon href=/-/assets/icon.svg type=image/svg+xml>{chart}\
         <link rel=stylesheet href=/-/assets/page.css><script src=/-/assets/page.js defer></script></head>\n\
         <body><a class=skip href=#main>Skip to the content</a>\n\
         <header><p class=brand><img src=/-/assets/icon.svg alt=\"\" width=24 height=24>imirror</p>\
         <nav aria-label=Pages><a href=/-/{1}>Overview</a><a href=/-/why{2}>Find a file</a>\
         <a href=/-/clients{3}>Set up a client</a></nav></header>\n\
         <main id=main tabindex=-1><h1>{4}</h1>\n",
        HtmlEscaped(name),
        here(Page::Overview),
        here(Page::Why),
        here(Page::Clients),
        if page == Page::Overview { text(name) } else { title.to_owned() },
    )
}

const PAGE_FOOTER: &str = "</main>\n<footer><p>For scripts and monitoring: <code>/-/api/status</code>, <code>/-/metrics</code>, <code>/-/health</code></p>\
</footer></body></html>\n";

#[cfg(test)]
mod tests;
