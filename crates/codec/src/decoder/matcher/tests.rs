//! Tests of what patterns match.

use proptest::{collection::vec, prelude::*, sample::select};

use super::*;

/// Returns the first group, or `None` if the pattern does not match.
fn first_group<'t>(pattern: &str, text: &'t str) -> Option<&'t str> {
    let matcher = Matcher::of(pattern).unwrap_or_else(|| panic!("{pattern} is rejected"));
    let group = matcher.read_groups(text, |groups| groups.get(1).unwrap());
    assert_eq!(matcher.is_match(text), group.is_some(), "{pattern} on {text}");
    group
}

/// Other parsers have missed such words: <https://github.com/amsul/pickadate.js/issues/820> and
/// <https://github.com/wazuh/wazuh/issues/7032>.
#[test]
fn word_classes_and_letter_case_apply_to_all_scripts() {
    for word in ["Zürich", "Zu\u{308}rich", "März", "Москва", "東京", "𠮷田"] {
        assert_eq!(first_group(r"city=(?<city>\w+)", &format!("→ city={word}—x")), Some(word));
    }
    assert_eq!(first_group(r"\b(r\w+)", "Zürich río"), Some("río"));
    assert_eq!(first_group(r"(\W+)", "Götter — funken"), Some(" — "));
    assert_eq!(first_group(r"(?i)(zürich)", "ZÜRICH"), Some("ZÜRICH"));
    assert_eq!(first_group(r"(\p{Greek}+)", "alpha άλφα"), Some("άλφα"));
}

/// Other programs have taken any digit for a number: <https://github.com/uutils/coreutils/pull/8020>.
#[test]
fn digit_and_space_classes_match_only_ascii() {
    assert_eq!(first_group(r"(\d+)", "٤٢ ４２ 42"), Some("42"));
    assert_eq!(first_group(r"([^\D]+)", "٤٢ 42"), Some("42"));
    assert_eq!(first_group(r"(\S+)\s", "1\u{a0}000 km"), Some("1\u{a0}000"));
    assert_eq!(first_group(r"(\p{Nd}+)", "٤٢ 42"), Some("٤٢"));
}

#[test]
fn a_pattern_without_the_unicode_flag_has_ascii_words_but_still_matches_characters() {
    for (pattern, text, expected) in [
        (r"(?-u)(\w+)", "Zürich", Some("Z")),
        (r"(?-u)\b(r\w+)", "Zürich", Some("rich")),
        (r"(?-u)\<(r\w+)\>", "Zürich", Some("rich")),
        (r"(?-u:\w)(\w+)", "Zürich", Some("ürich")),
        (r"(?-u)Z(.)(?u)\w", "Züñ", Some("ü")),
        (r"(?-u)([^Z]\W\xE9[à-ü])", "Züöéñ", Some("üöéñ")),
        (r"(?i-u)(zü)", "ZÜ Zü", Some("Zü")),
        (r"(?i-u)([j-l])", "\u{212a}", None),
    ] {
        assert_eq!(first_group(pattern, text), expected, "{pattern}");
    }
}

#[test]
fn the_first_alternative_wins_even_if_all_have_the_same_start() {
    assert_eq!(first_group(r".*user=(\w+)|.*id=(\d+)", "user=bob id=7"), Some("bob"));
    assert_eq!(first_group(r"(?x) ( \w*a | \w*b )", "xaxb"), Some("xa"));
}

/// Counted classes have taken seconds to compile: <https://github.com/VictoriaMetrics/VictoriaLogs/issues/1124>.
#[test]
fn a_counted_unicode_class_compiles_to_a_small_program() {
    let word = "ü".repeat(1000);
    for pattern in [r"^(\w{1000})", r"^(\S{1000})", r"^(\p{L}{1000})"] {
        assert_eq!(first_group(pattern, &word), Some(&*word));
        let explicit = Matcher::of(pattern).unwrap().regex.to_string();
        assert!(RegexBuilder::new(&explicit).size_limit(2 << 20).build().is_ok(), "{explicit}");
    }
}

#[test]
fn the_most_deeply_nested_patterns_compile() {
    let groups = format!("{}(a){}", "(?:".repeat(200), ")".repeat(200));
    for pattern in [groups, format!("{}a{}", "(".repeat(50), ")".repeat(50))] {
        assert_eq!(first_group(&pattern, "a"), Some("a"));
    }
}

#[test]
fn a_group_keeps_no_value_from_an_earlier_line_or_another_pattern() {
    let (short, long) = (Matcher::of("(a)?b").unwrap(), Matcher::of("(a)?(b)(c)").unwrap());
    let read = |matcher: &Matcher, text| matcher.read_groups(text, |groups| [groups.get(1), groups.get(3)]);
    assert_eq!(read(&short, "ab"), Some([Some("a"), None]));
    assert_eq!(read(&short, "xb"), Some([None, None]));
    assert_eq!(read(&long, "abc"), Some([Some("a"), Some("c")]));
    assert_eq!(read(&short, "abc"), Some([Some("a"), None]));
}

#[test]
fn flows_with_the_same_pattern_share_one_matcher() {
    let of = |pattern| Matcher::of(pattern).unwrap();
    assert!(Shared::ptr_eq(&of("shared"), &of("shared")) && !Shared::ptr_eq(&of("shared"), &of("other")));
}

#[test]
fn ignoring_case_adds_the_same_characters_as_in_the_library() {
    for class in [r"\p{Lu}", r"\p{Ll}", r"\p{Lt}", r"\P{L}", r"[\x{100}-\x{1ffff}]"] {
        let chars = |pattern: &str| PatternParts::of(pattern).unwrap().classes.remove(0).chars;
        let mut expected = chars(&class.replace(r"\P", r"\p"));
        expected.case_fold_simple();
        if class.starts_with(r"\P") {
            expected.negate();
        }
        assert!(chars(&format!("(?i){class}")) == expected, "{class}");
    }
}

fn pattern() -> impl Strategy<Value = String> {
    let atoms = r"\w \W . \b \B \< ^ $ a k ü Ü 東 \xE9 \p{Lu} \P{Greek} \p{Zl} [^ü] [a-zà-ö] [\w--é] [a&&b] [[:upper:]] [[:^upper:]]";
    let part = (
        select(&["(", "(?i:", "(?s:", "(?R:", "(?x: ", "((?i)"][..]),
        vec(select(atoms.split(' ').collect::<Vec<_>>()), 1..3),
        select(&[")", ")?", ")+", ")*?", "){0}", ")|"][..]),
    );
    vec(part.prop_map(|(open, atoms, close)| [open, &atoms.concat(), close].concat()), 1..4).prop_map(|it| it.concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_matcher_finds_the_same_groups_as_the_library(
        pattern in pattern(),
        texts in vec(vec(select(Vec::from_iter("aAkK\u{212a} \r\nüÜéö×λΛ東京—\u{2028}𠮷😀\u{10ffff}".chars())), 0..8), 30),
    ) {
        let (matcher, library) = (Matcher::of(&pattern).unwrap(), Regex::new(&pattern).unwrap());
        for text in texts.into_iter().map(String::from_iter) {
            let numbers = 0..library.captures_len();
            let expected = library.captures(&text).map(|all| Vec::from_iter(all.iter().map(|it| Some(it?.as_str()))));
            let found = matcher.read_groups(&text, |groups| Vec::from_iter(numbers.map(|number| groups.get(number))));
            prop_assert_eq!(found, expected, "{:?}", text);
        }
    }
}
