//! The searchable list of cached files, and the page that explains how one file was served.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::markup::{
    HtmlEscaped, Markup, escape, format_bytes, format_count_with_noun, message_to_html_sentence, render_small_print,
};
use super::render_page;
use super::table::Column::{Number, Text};
use super::table::{Cell, Table, render_url_directory};
use crate::family::display_name;
use crate::fault::Fault;
use crate::os::clock::Timestamp;
use crate::server::queries::file_list_query_string;
use crate::telemetry::status::{
    CachedFile, FileListQuery, FileListing, FileSortOrder, FileStateAndHistory, Status, WhyCommandResult,
};
use crate::telemetry::text::format_rough_duration;

const FILE_LIST_URL_PATH: &str = "/-/files";

/// The sort order and the heading of each column in the file list.
const FILE_LIST_COLUMNS: [(FileSortOrder, &str); 5] = [
    (FileSortOrder::Name, "File"),
    (FileSortOrder::Size, "Size"),
    (FileSortOrder::Copies, "Copies"),
    (FileSortOrder::Hits, "Hits"),
    (FileSortOrder::LastUsed, "Last used"),
];

/// Renders the list of cached files at `/-/files`. The page shows only the first files of the result, so sorting must
/// happen on the node and not in the browser.
pub(in crate::server) fn files_page(
    status: &Status,
    query: &FileListQuery,
    listing: &Result<FileListing, Fault>,
    now: Timestamp,
) -> Markup {
    let body = match listing {
        Err(fault) => format!("<p class=bad>{}</p>", message_to_html_sentence(&fault.to_string())),
        Ok(listing) => file_table(query, listing, now) + &render_file_list_summary(query, listing),
    };
    let content = format!(
        "{}<section id=files aria-labelledby=files-heading><h2 id=files-heading class=unseen>Results</h2>{body}</section>",
        search_form(FILE_LIST_URL_PATH, "pattern", &query.pattern)
    );
    render_page(status, now, FILE_LIST_URL_PATH, "Cached files", &content)
}

fn file_table(query: &FileListQuery, listing: &FileListing, now: Timestamp) -> Markup {
    let headings = FILE_LIST_COLUMNS.map(|(order, heading)| {
        file_list_link(
            &FileListQuery { order, is_reversed: order == query.order && !query.is_reversed, ..query.clone() },
            heading,
        )
    });
    let [name, size, copies, hits, last_used] = &headings;
    let row = |file: &CachedFile| {
        // If a secret in the URL has been replaced with `***`, the URL cannot be looked up. Link to the file name
        // instead.
        let target = if file.url.contains("***") { &file.name } else { &file.url };
        let name = Cell::from_html(link_to_why_page(target, &file.name) + &render_url_directory(&file.url));
        let last_used = Cell::time_ago(now.since(file.last_used));
        vec![
            name,
            Cell::formatted_size(file.bytes),
            Cell::formatted_number(file.copies),
            Cell::formatted_number(file.hits),
            last_used,
        ]
    };
    let sorted_column = FILE_LIST_COLUMNS.iter().position(|(order, _)| *order == query.order).unwrap_or(0);
    Table::new("Cached files", &[Text(name), Number(size), Number(copies), Number(hits), Number(last_used)])
        .marked_as_sorted_by(sorted_column, (query.order == FileSortOrder::Name) != query.is_reversed)
        .with_rows(FileListQuery::FILE_LIMIT_MAX, listing.files.iter().map(row))
        .render()
}

fn render_file_list_summary(query: &FileListQuery, listing: &FileListing) -> Markup {
    let mut sentences: Vec<Markup> = listing.describe_omitted_files().iter().map(|sentence| escape(sentence)).collect();
    match (listing.files.len(), query.pattern.as_str()) {
        (0, "") => sentences.push("Nothing has been cached yet.".into()),
        (0, pattern) => sentences.push(format!(
            "No cached file matches <strong>{}</strong>. {}.",
            HtmlEscaped(pattern),
            link_to_why_page(pattern, "Find out why")
        )),
        (shown, _) if shown >= query.limit && shown < FileListQuery::FILE_LIMIT_MAX && !sentences.is_empty() => {
            sentences.push(file_list_link(
                &FileListQuery { limit: FileListQuery::FILE_LIMIT_MAX, ..query.clone() },
                "Show more",
            ));
        }
        (shown, _) if sentences.is_empty() => {
            sentences.push(format!("{}.", format_count_with_noun(shown as u64, "file")))
        }
        _ => {}
    }
    render_small_print(&sentences.join(" "))
}

/// Renders a link to the file list for `query`. The query string is percent-encoded, so `&` is the only character in it
/// that needs escaping.
fn file_list_link(query: &FileListQuery, text: &str) -> Markup {
    format!("<a href=\"{FILE_LIST_URL_PATH}?{}\">{text}</a>", file_list_query_string(query).replace('&', "&amp;"))
}

/// Renders `text` as a link to the `/-/why` page, which explains how the package, file or URL `name` was served.
pub(super) fn link_to_why_page(name: &str, text: &str) -> Markup {
    format!("<a href=\"/-/why?name={}\">{}</a>", utf8_percent_encode(name, NON_ALPHANUMERIC), HtmlEscaped(text))
}

/// Renders `/-/why`, which explains how the files that match `name` were served.
pub(in crate::server) fn render_why_page(
    status: &Status,
    name: &str,
    explanation: &Result<WhyCommandResult, Fault>,
    now: Timestamp,
) -> Markup {
    let ago = |at: Timestamp| format!("{} ago", format_rough_duration(now.since(at)));
    let describe = |(i, file): (usize, &FileStateAndHistory)| {
        let lines =
            std::iter::once(("URL", file.now.url.clone())).chain(file.describe_as_labelled_lines(ago, format_bytes));
        format!(
            "<section aria-labelledby=found{i}><div class=head><h2 id=found{i}>{}</h2></div>\
             <dl class=facts>{}</dl></section>\n",
            HtmlEscaped(&display_name(&file.now.url)),
            lines.map(|(label, line)| format!("<dt>{label}</dt><dd>{}</dd>", HtmlEscaped(&line))).collect::<Markup>()
        )
    };
    let result = match explanation {
        Err(fault) => format!("<p class=bad>{}</p>", message_to_html_sentence(&fault.to_string())),
        Ok(_) if name.is_empty() => Markup::new(),
        Ok(WhyCommandResult { found, .. }) if found.is_empty() => format!(
            "<p>No client has requested <strong>{}</strong>, and no known repository lists it. Check the spelling.</p>",
            HtmlEscaped(name)
        ),
        Ok(WhyCommandResult { found, more, .. }) => {
            let link = file_list_link(
                &FileListQuery { pattern: name.into(), ..FileListQuery::default() },
                "List the cached files",
            );
            let more = (*more > 0).then(|| render_small_print(&format!("{more} more files match. {link}")));
            found.iter().enumerate().map(describe).chain(more).collect()
        }
    };
    render_page(
        status,
        now,
        FILE_LIST_URL_PATH,
        "How a file was served",
        &(search_form("/-/why", "name", name) + &result),
    )
}

fn search_form(action: &str, parameter: &str, value: &str) -> Markup {
    format!(
        "<form action={action} role=search><label for={parameter} class=unseen>Search for</label>\
         <input id={parameter} name={parameter} type=search value=\"{}\" \
         placeholder=\"Package, image, file or URL\" maxlength=1000><button>Search</button></form>\n",
        HtmlEscaped(value)
    )
}
