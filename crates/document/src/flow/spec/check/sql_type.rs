//! Validates a column's `type`. The type is inserted into a `CREATE TABLE` statement as written, so it must not be able
//! to inject SQL beyond the column definition.

/// Maximum length of a column type, in bytes.
const MAX_LENGTH: usize = 63;

/// SQL keywords that a column type must not contain. They start an expression, refer to another table, or make SQLite
/// drop rows (`on conflict`).
const FORBIDDEN_WORDS: [&str; 7] = ["as", "check", "conflict", "default", "generated", "references", "select"];

/// True if `text` is an acceptable SQL type. A type consists of words, such as `double precision` or `bigint primary
/// key`. It may also have a schema before the first word, one list of modifiers such as `(10,2)` or `(Point,4326)`, and
/// array brackets.
pub(in crate::flow::spec) fn is_valid(text: &str) -> bool {
    let (name, modifiers, rest) = match text.split_once('(') {
        None => (text, None, ""),
        Some((name, rest)) => match rest.split_once(')') {
            Some((modifiers, rest)) => (name, Some(modifiers), rest),
            None => return false,
        },
    };
    let name = name.split_once('.').filter(|(schema, _)| is_word(schema)).map_or(name, |(_, name)| name);
    text.len() <= MAX_LENGTH
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && modifiers.is_none_or(|list| list.split(',').all(|it| is_word(it.trim().trim_start_matches('-'))))
        && [name, rest].into_iter().all(is_words_and_brackets)
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

fn is_words_and_brackets(text: &str) -> bool {
    let is_allowed = |word: &str| is_word(word) && !FORBIDDEN_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word));
    let is_words = |text: &str| text.split(' ').filter(|word| !word.is_empty()).all(is_allowed);
    let mut parts = text.split('[');
    let closes = |part: &str| {
        part.split_once(']').is_some_and(|(size, rest)| size.bytes().all(|b| b.is_ascii_digit()) && is_words(rest))
    };
    parts.next().is_some_and(is_words) && parts.all(closes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_names_with_arrays_schemas_or_modifiers_are_valid() {
        for name in [
            "bigint",
            "double precision",
            "numeric(10, 2)",
            "numeric(5,-2)",
            "timestamp(3) with time zone",
            "text[]",
            "varchar(10)[3][]",
            "text ARRAY",
            "public.mood",
            "public.mood[]",
            "geometry(Point,4326)",
            "bigint primary key",
            "text not null unique",
        ] {
            assert!(is_valid(name), "{name}");
        }
    }

    #[test]
    fn sql_that_is_not_a_type_name_is_rejected() {
        for name in [
            "",
            "text, extra int",
            "int) inherits (other",
            "numeric(10,2), extra int",
            "int default (pg_sleep(9))",
            "int default nextval(1)",
            "int check (false)",
            "int references other",
            "int as (1)",
            "int unique on conflict replace",
            "text[",
            "text[a]",
            "text]",
            "int; drop table t",
            "int --",
            "a.b.c",
        ] {
            assert!(!is_valid(name), "{name}");
        }
    }
}
