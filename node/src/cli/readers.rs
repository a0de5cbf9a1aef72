//! The read-only subcommands that report on the whole cluster: `nodes`, `clients`, `list` and `why`. They work without
//! root, as do `status` and `top`, because the web UI shows the same information to every permitted client.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use imirror_base::config::public_socket_path;
use imirror_base::os::clock::Clock;
use imirror_telemetry::status::{
    ClientQuery, FileListQuery, FileListing, FileSortOrder, RemovedClient, RemovedNode, Status, WhyCommandResult,
};
use imirror_telemetry::text::replace_control_characters;
use imirror_web::endpoint::Endpoint;
use imirror_web::queries::{file_list_query_string, percent_encode};

use super::control::{self, request_node_api};
use super::output::{OutputFormat, print_text_or_json, terminal_width};
use super::status::SHOWN_REPOSITORIES_MAX;
use super::usage::print_curly_quote_hint;
use super::{screen, tables};

/// How long `imirror status` waits for a number of cached files, which a large cache or a failing peer can delay.
const FILE_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum NodesCommand {
    /// Remove a node that is down from the list.
    ///
    /// A node that stops stays listed on all nodes until it is uninstalled or removed with this command. Its traffic
    /// remains part of the site's totals, and it is listed again if it returns. Requires root or the node's user.
    #[command(after_help = "Example:\n  sudo imirror nodes remove lab3")]
    Remove {
        /// The name, address or ID of the node.
        #[arg(required_unless_present = "is_self")]
        node: Option<String>,
        /// Remove this node, which is about to be stopped for good.
        #[arg(long = "self", conflicts_with = "node")]
        is_self: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum ClientsCommand {
    /// Remove a client from the list on all nodes.
    ///
    /// The client's traffic remains part of the site's totals, and the client is listed again if it returns. Exits with
    /// 4 if a node does not confirm the removal. Requires root or the node's user.
    #[command(after_help = "Example:\n  sudo imirror clients remove pc17")]
    Remove {
        /// The host name, address or machine ID of the client.
        client: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// A package, an image, or any part of a URL. Letter case is ignored, and `*` stands for any text.
    pattern: Option<String>,
    /// Sort by this column. Names are sorted alphabetically, and other columns start with the highest or latest value.
    #[arg(long, value_enum, default_value_t, value_name = "COLUMN")]
    sort: FileSortOrder,
    /// Reverse the sort order.
    #[arg(long)]
    reverse: bool,
    /// Show at most this many files, up to 1000.
    #[arg(long, value_name = "N", default_value_t = FileListQuery::DEFAULT_FILE_LIMIT, value_parser = parse_list_limit)]
    limit: usize,
    #[command(flatten)]
    output: OutputFormat,
}

fn parse_list_limit(text: &str) -> Result<usize, String> {
    let limit = text.parse().ok().filter(|limit| (1..=FileListQuery::FILE_LIMIT_MAX).contains(limit));
    limit.ok_or_else(|| format!("expected a number from 1 to {}", FileListQuery::FILE_LIMIT_MAX))
}

/// Returns the socket that a read-only subcommand should use. The first choice is the node's control socket, and the
/// second is the same node's public socket, which every local user can open. If `may_use_service` is set, the public
/// socket of the systemd service is tried last, which works even if this user cannot read the configuration. If no
/// socket accepts a connection, `control` is returned unchanged, so that the caller reports the error for the control
/// socket.
pub(super) fn socket_for_read_only_command(
    control: anyhow::Result<PathBuf>,
    may_use_service: bool,
) -> anyhow::Result<PathBuf> {
    let own = control.iter().flat_map(|control| [control.clone(), public_socket_path(control)]);
    let service = may_use_service.then(|| public_socket_path(Path::new(control::SERVICE_CONTROL_SOCKET)));
    let open = own.chain(service).find(|socket| UnixStream::connect(socket).is_ok());
    open.map_or(control, Ok)
}

pub(super) fn show_nodes(socket: &Path, output: OutputFormat) -> anyhow::Result<()> {
    let status: Status = request_node_api(socket, "GET", Endpoint::Status.path())?;
    print_text_or_json(&status.site, output, |_| tables::format_nodes(&status, Clock::system().now(), terminal_width()))
}

pub(super) fn show_clients(socket: &Path, query: &ClientQuery, output: OutputFormat) -> anyhow::Result<()> {
    let status: Status = request_node_api(socket, "GET", &Endpoint::Status.with_query("clients=all"))?;
    let now = Clock::system().now();
    let mut found = query.select(&status, now);
    if let Some(client) = query.only_match(&found) {
        found.activity = request_node_api(socket, "GET", &Endpoint::ClientActivity.with_query(&client.to_string()))?;
    }
    print_text_or_json(&found, output, |found| tables::format_clients(&status, found, now, terminal_width()))
}

pub(super) fn remove_client(socket: &Path, client: &str, output: OutputFormat) -> anyhow::Result<ExitCode> {
    let removed: RemovedClient =
        request_node_api(socket, "POST", &Endpoint::RemoveClient.with_query(&percent_encode(client)))?;
    print_text_or_json(&removed, output, |removed| {
        let mut text = format!("Removed {} from the list of clients.\n", replace_control_characters(&removed.name));
        if !removed.unanswered.is_empty() {
            text += &format!(
                "These nodes are down or did not respond, and may list it again: {}\n\
                 In that case, repeat this command when they are up.\n",
                replace_control_characters(&Vec::from_iter(removed.unanswered.clone()).join(", "))
            );
        }
        text
    })?;
    Ok(ExitCode::from(if removed.unanswered.is_empty() { 0 } else { 4 }))
}

pub(super) fn list_files(socket: &Path, arguments: ListArgs) -> anyhow::Result<()> {
    let ListArgs { pattern, sort, reverse, limit, output } = arguments;
    let query = FileListQuery { pattern: pattern.unwrap_or_default(), order: sort, is_reversed: reverse, limit };
    let listing: FileListing =
        request_node_api(socket, "GET", &Endpoint::FileList.with_query(&file_list_query_string(&query)))?;
    print_text_or_json(&listing, output, |listing| {
        tables::format_cached_files(listing, &query.pattern, Clock::system().now(), terminal_width())
    })
}

/// Lists the site's files of each named repository that `imirror status` shows without a package index, by its name.
pub(super) fn count_cached_files(socket: &Path, status: &Status) -> BTreeMap<String, FileListing> {
    let mut listings = BTreeMap::new();
    for repo in status.site_repos().into_iter().take(SHOWN_REPOSITORIES_MAX) {
        let ([base_url, ..], [], None) = (&repo.upstreams[..], &repo.roots[..], &repo.metalink) else { continue };
        let pattern = format!("{}/*", base_url.trim_end_matches('/'));
        let query = FileListQuery { pattern, limit: FileListQuery::FILE_LIMIT_MAX, ..FileListQuery::default() };
        let path = Endpoint::FileList.with_query(&file_list_query_string(&query));
        let Ok(response) = control::request_with_timeout(socket, "GET", &path, Some(FILE_COUNT_TIMEOUT)) else { break };
        let Ok(listing) = control::parse_node_response(response) else { break };
        listings.insert(repo.name.clone(), listing);
    }
    listings
}

pub(super) fn show_why_output(
    socket: &Path,
    name: &str,
    is_verbose: bool,
    output: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let explanation: WhyCommandResult =
        request_node_api(socket, "GET", &Endpoint::Why.with_query(&percent_encode(name)))?;
    print_text_or_json(&explanation, output, |explanation| {
        screen::format_why_output(explanation, is_verbose, Clock::system().now(), terminal_width())
    })?;
    let is_visitor = socket.extension().is_some_and(|extension| extension == "public");
    if is_visitor && explanation.found.iter().flat_map(|file| &file.requests).any(|request| request.client.is_empty()) {
        let _ = writeln!(io::stderr(), "imirror: to see which clients made these requests, run this command as root");
    }
    if explanation.found.is_empty() {
        if is_visitor {
            let _ = writeln!(
                io::stderr(),
                "imirror: to search requests for files that are not cached, run this command as root"
            );
        }
        print_curly_quote_hint();
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes `node` from the site's list of nodes. If `node` is `None`, the node at `socket` removes itself.
pub(super) fn remove_node(socket: &Path, node: Option<&str>) -> anyhow::Result<RemovedNode> {
    let query = node.map_or_else(|| "self".into(), |node| format!("node={}", percent_encode(node)));
    let path = Endpoint::RemoveNode.with_query(&query);
    // `imirror uninstall` sends this request too, so use a timeout. Otherwise, a hung node could never be uninstalled.
    control::parse_node_response(control::request_with_timeout(socket, "POST", &path, Some(Duration::from_secs(10)))?)
}
