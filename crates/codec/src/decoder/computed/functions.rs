//! Evaluates expressions, and provides the functions that CEL lacks. Each of those returns null if it is given null.

use std::sync::Arc;

use cel::{Context, Env, ExecutionError, IdedExpr, ResolveResult, Value, extensions, extractors::This};

use crate::decoder::{column_format::start, keyed_hash::HashKey, matcher::Matcher};

/// Maximum number of digits for `parseHex`, which is enough for 256 bits.
const MAX_HEX_DIGITS: usize = 64;

thread_local! {
    static FUNCTIONS: Context<'static, 'static> = with_functions().expect("the names of the functions are distinct");
}

fn with_functions() -> Result<Context<'static, 'static>, cel::DeclarationError> {
    let mut env = Env::stdlib();
    env.add_extension(extensions::strings)?;
    let mut context = Context::with_env(Arc::new(env));
    context.add_function("extract", extract)?;
    context.add_function("hmac", keyed)?;
    context.add_function("matches", matches)?;
    context.add_function("parseHex", parse_hex)?;
    context.add_function("round", round)?;
    Ok(context)
}

pub(super) fn evaluate<'v>(tree: &IdedExpr, values: impl Iterator<Item = (&'v str, &'v Value)>) -> ResolveResult {
    FUNCTIONS.with(|functions| {
        let mut scope = functions.new_inner_scope();
        values.for_each(|(name, value)| scope.add_variable_from_value(name, value.clone()));
        scope.resolve(tree)
    })
}

fn with_text(function: &str, value: Value, compute: impl FnOnce(&str) -> Result<Value, String>) -> ResolveResult {
    let result = match value {
        Value::Null => Ok(Value::Null),
        Value::String(text) => compute(&text),
        Value::Int(number) => compute(&number.to_string()),
        Value::UInt(number) => compute(&number.to_string()),
        other => Err(format!("it needs a string, but was given a value of the type {}", other.type_of())),
    };
    result.map_err(|why| ExecutionError::function_error(function, why))
}

fn with_pattern(function: &str, value: Value, pattern: &str, apply: fn(&Matcher, &str) -> Value) -> ResolveResult {
    with_text(function, value, |text| {
        let matcher = Matcher::of(pattern).ok_or("the pattern is invalid")?;
        Ok(apply(&matcher, text))
    })
}

fn matches(This(value): This<Value>, pattern: Arc<String>) -> ResolveResult {
    with_pattern("matches", value, &pattern, |matcher, text| Value::Bool(matcher.is_match(text)))
}

/// Returns the first group of the first match, or the entire match if the pattern has no group.
fn extract(This(value): This<Value>, pattern: Arc<String>) -> ResolveResult {
    with_pattern("extract", value, &pattern, |matcher, text| {
        matcher.read_groups(text, |groups| groups.get(usize::from(matcher.has_groups()))).flatten().into()
    })
}

fn keyed(This(value): This<Value>, key: Arc<String>) -> ResolveResult {
    with_text("hmac", value, |text| Ok(HashKey::new(&key).hash(text).into()))
}

fn round(This(value): This<Value>) -> ResolveResult {
    match value {
        Value::Null | Value::Int(_) | Value::UInt(_) => Ok(value),
        Value::Float(number) if number.abs() < i64::MAX as f64 => Ok(Value::Int(number.round() as i64)),
        _ => Err(ExecutionError::function_error("round", "it needs a number that fits an int")),
    }
}

/// Returns an integer, or its decimal digits as a string if it has more than 63 bits.
fn parse_hex(This(value): This<Value>) -> ResolveResult {
    with_text("parseHex", value, |text| {
        let invalid = || format!("{:?} is not a hexadecimal number of up to {MAX_HEX_DIGITS} digits", start(text));
        let hex = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
        if !(1..=MAX_HEX_DIGITS).contains(&hex.len()) {
            return Err(invalid());
        }
        // The decimal digits, starting with the least significant.
        let mut digits = vec![0];
        for character in hex.chars() {
            let mut carry = character.to_digit(16).ok_or_else(invalid)?;
            for digit in &mut digits {
                (*digit, carry) = ((*digit * 16 + carry) % 10, (*digit * 16 + carry) / 10);
            }
            while carry > 0 {
                digits.push(carry % 10);
                carry /= 10;
            }
        }
        let decimal = String::from_iter(digits.iter().rev().filter_map(|digit| char::from_digit(*digit, 10)));
        Ok(decimal.parse().map_or_else(|_| decimal.as_str().into(), Value::Int))
    })
}
