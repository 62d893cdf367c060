//! Parses the placeholders in a template value: `${column}`, `${/pointer}`, `${lower(column)}` and `${column|default}`.
//! `$${` is an escaped `${`.

/// A part of a template's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TemplatePiece {
    /// Literal text.
    Text(String),
    /// A placeholder.
    Column {
        /// The column, or a JSON pointer into one.
        name: String,
        /// The default, used verbatim if the row has no value.
        default: Option<String>,
        /// Whether the row's value is converted to lower case.
        is_lowered: bool,
    },
}

impl TemplatePiece {
    /// Splits a template value into literal text and placeholders. Adjacent literal texts are merged.
    ///
    /// # Errors
    /// Fails if a placeholder is not closed, or names no column.
    pub fn parse(mut rest: &str) -> Result<Vec<TemplatePiece>, &'static str> {
        let (mut pieces, mut text) = (Vec::new(), String::new());
        while let Some((before, after)) = rest.split_once("${") {
            text.push_str(before);
            if before.ends_with('$') {
                text.push('{');
                rest = after;
                continue;
            }
            let (inner, behind) =
                after.split_once('}').ok_or("a `${` is not closed; write `$${` for a literal `${`")?;
            pieces.extend((!text.is_empty()).then(|| TemplatePiece::Text(std::mem::take(&mut text))));
            pieces.push(placeholder(inner)?);
            rest = behind;
        }
        text.push_str(rest);
        pieces.extend((!text.is_empty() || pieces.is_empty()).then_some(TemplatePiece::Text(text)));
        Ok(pieces)
    }

    /// Returns this piece wrapped in `lower(..)` if it is a placeholder, and unchanged otherwise.
    pub(super) fn lowered(&self) -> TemplatePiece {
        let mut piece = self.clone();
        if let TemplatePiece::Column { is_lowered, .. } = &mut piece {
            *is_lowered = true;
        }
        piece
    }
}

/// Parses what is between `${` and `}`.
fn placeholder(inner: &str) -> Result<TemplatePiece, &'static str> {
    let (expression, default) = inner.split_once('|').map_or((inner, None), |(it, default)| (it, Some(default.trim())));
    let call = expression.trim().strip_suffix(')').and_then(|call| call.split_once('('));
    let argument = call.filter(|(function, _)| function.eq_ignore_ascii_case("lower")).map(|(_, argument)| argument);
    let name = argument.unwrap_or(expression).trim();
    if name.is_empty() {
        return Err("`${}` has no column name");
    }
    if argument.is_none() && default.is_some() && name.to_ascii_lowercase().starts_with("lower(") {
        return Err("the default goes after the parenthesis, as in `${lower(column)|default}`");
    }
    let (name, default) = (name.to_owned(), default.map(str::to_owned));
    Ok(TemplatePiece::Column { name, default, is_lowered: argument.is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_can_use_the_lower_function_with_an_optional_default() {
        for (text, name, default, is_lowered) in [
            ("${lower(key)}", "key", None, true),
            ("${ LOWER( /a/b ) | None }", "/a/b", Some("None"), true),
            ("${price (EUR)}", "price (EUR)", None, false),
            ("${lower}", "lower", None, false),
        ] {
            let wanted = TemplatePiece::Column { name: name.into(), default: default.map(Into::into), is_lowered };
            assert_eq!(TemplatePiece::parse(text), Ok(vec![wanted]), "{text}");
        }
        assert_eq!(TemplatePiece::parse("$${lower(a)}"), Ok(vec![TemplatePiece::Text("${lower(a)}".into())]));
        assert!(TemplatePiece::parse("${lower()}").is_err());
        assert!(TemplatePiece::parse("${lower(key|x)}").unwrap_err().contains("after the parenthesis"));
    }
}
