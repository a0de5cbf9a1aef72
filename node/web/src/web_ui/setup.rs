//! The page with the client setup instructions.

use std::net::SocketAddr;

use imirror_base::os::clock::Timestamp;
use imirror_content::family;
use imirror_telemetry::status::Status;

use super::markup::{Markup, html, render_copyable_command, render_small_print};
use super::render_page;
use crate::setup;

pub(super) const SHOW_SITE_COMMAND: &str = "sudo imirror site show";

/// Renders the page with the client setup instructions, `/-/clients`. `requested_address` is the `HOST:PORT` by which
/// the user reached this node.
pub(crate) fn setup_page(status: &Status, requested_address: &str, now: Timestamp) -> String {
    let address = address_for_clients(status, requested_address);
    let section = |id: &str, title: &str, body: Markup| {
        html!("<section aria-labelledby={0}><h2 id={0}>{1}</h2>{2}</section>\n", id, title, body)
    };
    let mut out = section("automatic", "Setup command", setup_instructions(address));
    let mut manual = html!(
        "<p>For a manual setup, use the node as a proxy with the settings below. Only plain HTTP is then cached, and \
         clients fail while the node is down.</p>"
    );
    for client in family::package_managers() {
        manual += section(
            client.name,
            client.title,
            render_copyable_command(setup::manual_setup_instructions(client, address).trim_end()),
        );
    }
    // Skip automatically discovered repositories. Their name is a URL, and the node has no `/NAME/` path for them.
    let configured = status.repos.iter().filter(|repo| !repo.name.contains('/'));
    let urls: String = configured.map(|repo| format!("http://{address}/{}/\n", repo.name)).collect();
    if !urls.is_empty() {
        manual += section("repos", "Repositories that this node mirrors", render_copyable_command(urls.trim_end()));
    }
    let lists = render_copyable_command(&format!(
        "# dnf: metalink=\nhttp://{address}/-/metalink/HOST/PATH\n\n# apt: mirror+http: in place of http:\n\
         http://{address}/-/mirrors/HOST/PATH.txt\n\n# browsers and desktops: automatic proxy configuration\n\
         http://{address}/-/proxy.pac"
    ));
    let explanation = html!(
        "<p>Replace HOST/PATH with your current mirror. Each list contains the nodes that are up, least busy first, \
         followed by the mirror itself as a fallback.</p>"
    );
    manual += section("lists", "Mirror lists and proxy auto-configuration", explanation + lists);
    out += html!("<details id=manual><summary>You can also set up a client manually.</summary>{}</details>", manual);
    render_page(status, now, "/-/clients", "Set up a client", out)
}

/// Returns the `HOST:PORT` for the commands on the page.
fn address_for_clients<'a>(status: &'a Status, requested_address: &'a str) -> &'a str {
    let own = status.node.address.as_str();
    let has_public_address = status.site.nodes.first().is_some_and(|node| node.address != own);
    let is_ip_address = requested_address.parse::<SocketAddr>().is_ok();
    // With a loopback address, any other machine would connect to itself.
    let is_useless = is_loopback(requested_address) && !is_loopback(own);
    if is_useless || (has_public_address && is_ip_address) { own } else { requested_address }
}

fn setup_instructions(address: &str) -> Markup {
    html!(
        "<p>Run this on the node's machine. It prints the command that sets up a client, and a second one for clients \
         without <code>curl</code>.</p>{}{}\
         <p>This page does not show those commands, because they contain the key that identifies your nodes, and \
         somebody on the network could replace it here.</p>\
         <p>After the setup, the client's package managers use the nodes of this site over TLS, and fall back to upstream \
         when no node is available. The script adds hooks for the package managers and may install a dnf5 plugin. For \
         Flatpak and OSTree, it edits their settings and adds a local service. It prints what is cached from now on, and \
         how to undo the setup.</p>\
         <p>Other tools are set up only on request, because their settings apply to every user and job. To cache \
         container images too, append <code>-s -- --family default --family containers</code> to the command. On a \
         build host or a CI runner, append <code>-s -- --family default --family builds</code>.</p>",
        render_copyable_command(SHOW_SITE_COMMAND),
        loopback_address_warning(address),
    )
}

/// Renders a warning if `address` is a loopback address, because the setup command then works only on the node's own
/// machine.
pub(super) fn loopback_address_warning(address: &str) -> Markup {
    let warning = html!(
        "The setup command works only on the node's own machine, because the node has only a loopback address. To serve \
         other machines, connect it to a network and check the <code>listen</code> setting."
    );
    if is_loopback(address) { render_small_print(warning) } else { Markup::default() }
}

fn is_loopback(address: &str) -> bool {
    let ip = address.parse::<SocketAddr>().map(|address| address.ip().to_canonical());
    ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified()) || address.split(':').next() == Some("localhost")
}
