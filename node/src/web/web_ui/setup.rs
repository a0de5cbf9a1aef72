//! The page with the client setup instructions.

use std::net::SocketAddr;

use super::markup::{Markup, html, render_copyable_command, render_small_print};
use super::render_page;
use crate::family;
use crate::os::clock::Timestamp;
use crate::telemetry::status::Status;
use crate::web::setup;

/// Renders the page with the client setup instructions, `/-/clients`. `requested_address` is the `HOST:PORT` by which
/// the user reached this node.
pub(in crate::web) fn setup_page(status: &Status, requested_address: &str, now: Timestamp) -> String {
    let address = address_for_clients(status, requested_address);
    let section = |id: &str, title: &str, body: Markup| {
        html!("<section aria-labelledby={0}><h2 id={0}>{1}</h2>{2}</section>\n", id, title, body)
    };
    let mut out = section("automatic", "Setup command", setup_instructions(address));
    out += html!(
        "<details id=variants><summary>There are other commands for machines without curl, for containers and for build \
         hosts.</summary>{}</details>",
        section("commands", "Other setup commands", other_setup_commands(address))
    );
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
        "<p>Run this on a client. Its package managers then use the nodes of this site, and fall back to upstream when \
         no node is available.</p>{}{}\
         <p>The script adds hooks for the package managers and may install a dnf5 plugin. For Flatpak \
         and OSTree, it edits their settings and adds a local service. It prints what is cached from now on, and how to \
         undo the setup.</p>\
         <p>The script comes over plain HTTP and runs as root. If you do not trust the network, run \
         <code>sudo imirror site show</code> on the node itself. It prints a command that checks the script first.</p>",
        render_copyable_command(&setup::setup_command(address)),
        loopback_address_warning(address),
    )
}

fn other_setup_commands(address: &str) -> Markup {
    let script_url = setup::setup_url_for_shell(address);
    html!(
        "<p>Without <code>curl</code>, run:</p>{}<p>On a machine that has only apt, run:</p>{}\
         <p>Other tools are set up only on request, because their settings apply to every user and job. The group \
         <code>default</code> is what the commands above set up, <code>containers</code> is podman, containerd and \
         Docker, and <code>all</code> also includes pip, uv, conda, pixi, Go and Hugging Face. To cache container \
         images too, run:</p>{}\
         <p>On a build host or a CI runner, run this instead. Image builds with podman and Docker then get their \
         packages from the cache, and the script prints the container options that do the same for CI jobs.</p>{}",
        render_copyable_command(&format!("env no_proxy='*' wget --proxy=off -qO- {script_url} | sh")),
        render_copyable_command(&format!(
            "/usr/lib/apt/apt-helper -o Acquire::http::Proxy=DIRECT download-file {script_url} /tmp/setup && sh /tmp/setup"
        )),
        render_copyable_command(&format!(
            "{} -s -- --family default --family containers",
            setup::setup_command(address)
        )),
        render_copyable_command(&format!("{} -s -- --family default --family builds", setup::setup_command(address))),
    )
}

/// Renders a warning if `address` is a loopback address, because the setup command then works only on the node's own
/// machine.
pub(super) fn loopback_address_warning(address: &str) -> Markup {
    let warning = html!(
        "This command works only on the node's own machine, because the node has only a loopback address. To serve \
         other machines, connect it to a network and check the <code>listen</code> setting."
    );
    if is_loopback(address) { render_small_print(warning) } else { Markup::default() }
}

fn is_loopback(address: &str) -> bool {
    let ip = address.parse::<SocketAddr>().map(|address| address.ip().to_canonical());
    ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified()) || address.split(':').next() == Some("localhost")
}
