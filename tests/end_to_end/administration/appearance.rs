//! Checks the layout, contrast and labels of a page of the web UI.

use imirror_tests::browser::Browser;

/// A script that finds text with a contrast ratio below 4.5:1 (WCAG 2.2, criterion 1.4.3).
pub(super) const LOW_CONTRAST_SCRIPT: &str = "(() => {
  const parse = (colour) => colour.match(/[\\d.]+/g).map(Number);
  const light = (colour) => {
    const [r, g, b] = parse(colour).map((c) => c / 255).map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const behind = (element) => {
    const colour = getComputedStyle(element).backgroundColor;
    return (parse(colour)[3] ?? 1) > 0 ? colour : behind(element.parentElement);
  };
  const own = (element) => [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
  return [...document.body.querySelectorAll('*')].filter(own).filter((element) => {
    const [a, b] = [light(getComputedStyle(element).color), light(behind(element))].sort((x, y) => y - x);
    return (a + 0.05) / (b + 0.05) < 4.5;
  }).map((element) => element.outerHTML);
})()";

/// A script that finds missing names and roles, which screen reader and keyboard users need.
pub(super) const MISSING_LABELS_SCRIPT: &str = "(() => {
  const lacks = [];
  const need = (right, what) => right || lacks.push(what);
  need(document.documentElement.lang === 'en', 'language');
  need(document.querySelectorAll('h1').length === 1, 'one h1');
  for (const landmark of ['header', 'nav[aria-label]', 'main', 'footer']) need(document.querySelector(landmark), landmark);
  for (const table of document.querySelectorAll('.body table')) {
    need(table.caption?.textContent, 'caption');
    need([...table.tHead.rows[0].cells].every((cell) => cell.scope === 'col'), 'scope of columns');
    need([...table.tBodies[0].rows].every((row) => row.cells[0].scope === 'row'), 'scope of rows');
  }
  for (const section of document.querySelectorAll('section')) {
    need(document.getElementById(section.getAttribute('aria-labelledby'))?.textContent, 'name of ' + section.id);
  }
  for (const bar of document.querySelectorAll('meter, progress')) need(bar.getAttribute('aria-label'), 'name of a bar');
  return lacks;
})()";

/// Takes screenshots in both colour schemes at desktop and phone sizes, ending with the dark scheme. Checks for
/// horizontal overflow, low contrast and missing labels.
pub(super) fn check_appearance(browser: &mut Browser, name: &str) {
    for scheme in ["light", "dark"] {
        browser.set_colour_scheme(scheme);
        for (width, height) in [(1280, 900), (390, 844)] {
            browser.set_window_size(width, height);
            // A phone zooms out if content is wider than the screen, and zooms back in after the chart has shrunk.
            browser.wait_for(&format!("innerWidth === {width}"));
            assert_eq!(browser.eval("document.documentElement.scrollWidth"), width, "{name}");
            let cut_tables = "[...document.querySelectorAll('.rows')].filter(it => it.scrollWidth > it.clientWidth)";
            assert_eq!(
                browser.eval(&format!("{cut_tables}.map(it => it.firstChild.id)")),
                serde_json::json!([]),
                "{name}"
            );
            assert_eq!(browser.eval(LOW_CONTRAST_SCRIPT), serde_json::json!([]), "{name} {scheme}");
            assert_eq!(browser.eval(MISSING_LABELS_SCRIPT), serde_json::json!([]), "{name}");
            browser.screenshot(&format!("{name}-{scheme}-{width}"));
        }
    }
}
