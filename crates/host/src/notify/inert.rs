//! Rewrites untrusted text so that no chat service finds a mention or a link in it.
//!
//! Services differ in their markup and in how to turn it off, and they link bare URLs, domains and e-mail addresses by
//! themselves. The characters that all of those need are therefore put in brackets, as in `https[:]//example[.]com`.

/// The full stop, and the characters that stand for it in a domain name.
const DOTS: [char; 4] = ['.', '\u{3002}', '\u{ff0e}', '\u{ff61}'];

/// Returns `text` without mentions and links. Numbers such as `1.5` and ports such as `db1:5432` stay as they are.
pub(super) fn inert(text: &str) -> String {
    Vec::from_iter(text.split(' ').map(inert_word)).join(" ")
}

fn inert_word(word: &str) -> String {
    let may_be_ip_address = word.matches(DOTS).count() >= 3;
    let (mut inert, mut chars) = (String::with_capacity(word.len()), word.chars().peekable());
    while let Some(c) = chars.next() {
        let joins_words = chars.peek().is_some_and(|next| !next.is_ascii_digit());
        let is_active = match c {
            '@' => true,
            ':' => joins_words && !inert.ends_with('"'),
            _ => DOTS.contains(&c) && (joins_words || may_be_ip_address && chars.peek().is_some()),
        };
        // Markdown's `[text](target)` needs neither a scheme nor a dot.
        if c == '(' && inert.ends_with(']') {
            inert.push(' ');
        }
        if is_active { inert.extend(['[', c, ']']) } else { inert.push(c) }
    }
    inert
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mentions_and_links_are_broken_up() {
        for (text, expected) in [
            ("@everyone @here <@U1> a@b.example", "[@]everyone [@]here <[@]U1> a[@]b[.]example"),
            ("https://a.example/x www.example", "https[:]//a[.]example/x www[.]example"),
            ("[click](//2130706433) mailto:a", "[click] (//2130706433) mailto[:]a"),
            ("@(x) a。example 10.0.0.1:80", "[@] (x) a[。]example 10[.]0[.]0[.]1:80"),
        ] {
            assert_eq!(inert(text), expected);
        }
    }

    #[test]
    fn ordinary_errors_stay_as_they_are() {
        let text = r#"cannot connect to db1:5432: refused (os error 111); retrying c.7 in 1.5s. {"a":"b"}"#;
        assert_eq!(inert(text), text);
    }
}
