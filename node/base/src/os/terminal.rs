//! Makes text safe to print on a terminal and to paste into a shell.

/// Returns `word` as one argument of a shell command that is printed for pasting.
pub fn quote_for_shell(word: &str) -> String {
    // Quoting fails only for a null byte, which is a control character.
    shlex::try_quote(&replace_control_characters(word)).unwrap_or_default().into_owned()
}

/// Returns `c`, or U+FFFD if `c` is a control character or changes the text direction. With such characters, untrusted
/// text could forge a line, control a terminal, or reverse the text around it.
pub fn replace_control_character(c: char) -> char {
    let is_layout =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if c.is_control() || is_layout { char::REPLACEMENT_CHARACTER } else { c }
}

/// Makes untrusted text safe to print on one line of a terminal.
pub fn replace_control_characters(text: &str) -> String {
    text.chars().map(replace_control_character).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_direction_characters_are_replaced() {
        assert_eq!(replace_control_characters("a\n\x1b[2J\u{9b}\u{202e}é"), "a\u{fffd}\u{fffd}[2J\u{fffd}\u{fffd}é");
    }
}
