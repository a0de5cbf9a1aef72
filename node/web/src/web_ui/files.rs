//! The searchable list of cached files, and the page that explains how one file was served.

use imirror_base::fault::Fault;
use imirror_base::os::clock::Timestamp;
use imirror_content::family::display_name;
use imirror_content::repository::IMPORTED_PACKAGES_BASE;
use imirror_telemetry::status::{
    CachedFile, FileListQuery, FileListing, FileSortOrder, FileStateAndHistory, Status, WhyCommandResult,
};
use imirror_telemetry::text::format_rough_duration;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::markup::{
    Markup, QueryString, format_bytes, format_count_with_noun, html, message_to_html_sentence, render_small_print,
};
use super::render_page;
use super::table::Column::{Minor, Number, Terminal, Text};
use super::table::{Cell, SortingOnNode, Table};
use crate::queries::file_list_query_string;

const FILE_LIST_URL_PATH: &str = "/-/files";

/// Renders the list of cached files at `/-/files`. The page shows only the first files of the result, so sorting must
/// happen on the node and not in the browser.
pub(crate) fn files_page(
    status: &Status,
    query: &FileListQuery,
    listing: &Result<FileListing, Fault>,
    now: Timestamp,
) -> String {
    let body = match listing {
        Err(fault) => render_fault(fault),
        Ok(listing) => {
            file_table(listing, now).sorted_on_node(file_list_sorting(query)).render()
                + render_file_list_summary(query, listing)
        }
    };
    let content = html!(
        "{}<section id=files aria-labelledby=files-heading><h2 id=files-heading class=unseen>Results</h2>{}</section>",
        search_form(FILE_LIST_URL_PATH, "pattern", &query.pattern),
        body
    );
    render_page(status, now, FILE_LIST_URL_PATH, "Cached files", content)
}

fn render_fault(fault: &Fault) -> Markup {
    html!("<p class=bad>{}</p>", message_to_html_sentence(&fault.to_string()))
}

/// Returns the table of the cached files in `listing`.
pub fn file_table(listing: &FileListing, now: Timestamp) -> Table {
    let row = |file: &CachedFile| {
        // If a secret in the URL has been replaced with `***`, the URL cannot be looked up. Link to the file name
        // instead.
        let target = if file.url.contains("***") { &file.name } else { &file.url };
        let is_imported = file.url.starts_with(IMPORTED_PACKAGES_BASE);
        vec![
            Cell::new(&file.name, link_to_why_page(target, &file.name)).with_directory_of(&file.url),
            Cell::formatted_size(file.bytes),
            Cell::formatted_number(file.copies),
            Cell::formatted_number(file.hits),
            Cell::time_ago(now.since(file.last_used)),
            Cell::optional_text(if is_imported { Some("(imported)") } else { file.url.split('/').nth(2) }),
        ]
    };
    let columns = [Text("File"), Number("Size"), Minor("Copies"), Minor("Hits"), Minor("Last used"), Terminal("Host")];
    Table::new("Cached files", &columns, listing.files.iter().map(row))
}

fn file_list_sorting(query: &FileListQuery) -> SortingOnNode {
    use FileSortOrder::{Copies, Hits, LastUsed, Name, Size};
    let order_of_each_column = [Name, Size, Copies, Hits, LastUsed];
    let link = |order| {
        let is_reversed = order == query.order && !query.is_reversed;
        file_list_url(&FileListQuery { order, is_reversed, ..query.clone() })
    };
    SortingOnNode {
        column: order_of_each_column.iter().position(|order| *order == query.order).unwrap_or(0),
        is_ascending: (query.order == Name) != query.is_reversed,
        links: order_of_each_column.map(link).into(),
    }
}

fn render_file_list_summary(query: &FileListQuery, listing: &FileListing) -> Markup {
    let omissions = listing.describe_omitted_files();
    let ending = match (listing.files.len(), query.pattern.as_str()) {
        (0, "") => Some(html!("Nothing has been cached yet.")),
        (0, pattern) => Some(html!(
            "No cached file matches <strong>{}</strong>. {}.",
            pattern,
            link_to_why_page(pattern, "Find out why")
        )),
        (shown, _) if omissions.is_empty() => Some(html!(
            "{}. The list has each package, image and metadata file once, however many nodes have a copy.",
            format_count_with_noun(shown as u64, "file")
        )),
        (shown, _) => (shown >= query.limit && shown < FileListQuery::FILE_LIMIT_MAX).then(|| {
            let longer_list = FileListQuery { limit: FileListQuery::FILE_LIMIT_MAX, ..query.clone() };
            html!("<a href=\"{}\">Show more</a>", file_list_url(&longer_list))
        }),
    };
    render_small_print(omissions.iter().map(|sentence| html!("{} ", sentence)).chain(ending).collect())
}

fn file_list_url(query: &FileListQuery) -> Markup {
    html!("{}?{}", FILE_LIST_URL_PATH, QueryString(file_list_query_string(query)))
}

/// Renders `text` as a link to the `/-/why` page, which explains how the package, file or URL `name` was served.
pub(super) fn link_to_why_page(name: &str, text: &str) -> Markup {
    html!("<a href=\"{}\">{}</a>", why_page_url(name), text)
}

fn why_page_url(name: &str) -> Markup {
    html!("/-/why?name={}", QueryString(utf8_percent_encode(name, NON_ALPHANUMERIC).to_string()))
}

/// Renders `/-/why`, which explains how the files that match `name` were served.
pub(crate) fn render_why_page(
    status: &Status,
    name: &str,
    is_verbose: bool,
    explanation: &Result<WhyCommandResult, Fault>,
    now: Timestamp,
) -> String {
    let ago = |at: Timestamp| format!("{} ago", format_rough_duration(now.since(at)));
    let describe = |(i, file): (usize, &FileStateAndHistory)| {
        let lines = std::iter::once(("URL", file.now.url.clone())).chain(file.describe_as_labelled_lines(
            is_verbose,
            ago,
            format_bytes,
        ));
        html!(
            "<section aria-labelledby=found{0}><div class=head><h2 id=found{0}>{1}</h2></div>\
             <dl class=facts>{2}</dl></section>\n",
            i,
            display_name(&file.now.url),
            lines.map(|(label, line)| html!("<dt>{}</dt><dd>{}</dd>", label, line)).collect::<Markup>()
        )
    };
    let result = match explanation {
        Err(fault) => render_fault(fault),
        Ok(_) if name.is_empty() => Markup::default(),
        Ok(WhyCommandResult { found, .. }) if found.is_empty() => html!(
            "<p>No node has cached <strong>{}</strong>, and no known repository lists it. Check the spelling, or run \
             <code>sudo imirror why</code> on a node to search all requests.</p>",
            name
        ),
        Ok(WhyCommandResult { found, more, .. }) => {
            let list = file_list_url(&FileListQuery { pattern: name.into(), ..FileListQuery::default() });
            let more = (*more > 0).then(|| {
                render_small_print(html!("{} more files match. <a href=\"{}\">List the cached files</a>", more, list))
            });
            let debug_link = (!is_verbose).then(|| {
                render_small_print(html!("<a href=\"{}&amp;verbose=on\">Show debug events</a>", why_page_url(name)))
            });
            found.iter().enumerate().map(describe).chain(more).chain(debug_link).collect()
        }
    };
    render_page(status, now, FILE_LIST_URL_PATH, "How a file was served", search_form("/-/why", "name", name) + result)
}

fn search_form(action: &str, parameter: &str, value: &str) -> Markup {
    html!(
        "<form action={action} role=search><label for={parameter} class=unseen>Search for</label>\
         <input id={parameter} name={parameter} type=search value=\"{value}\" \
         placeholder=\"Package, image, file or URL\" maxlength=1000><button>Search</button></form>\n",
        action = action,
        parameter = parameter,
        value = value,
    )
}
