//! The id that release 0.2.0 made of a row. It read `007` in YAML as 7, and kept `101.0` in CSV as it was. Positions are
//! keyed by id, so a flow that runs under such an id keeps it.

use serde_json::{Value, value::RawValue};
use tenure_core::{catalog::RowFormat, id::FlowId};

use super::{
    Template,
    row::{Cell, Row},
};

impl Template {
    /// That id, if it is another than the row has now.
    pub fn former_id(&self, json: &RawValue, format: Option<RowFormat>, current: &FlowId) -> Option<FlowId> {
        let text_of: fn(Cell) -> String = match format? {
            RowFormat::Csv => |cell| if cell.had_point_zero { cell.text + ".0" } else { cell.text },
            RowFormat::Yaml => |cell| as_yaml_value(&cell.text).unwrap_or(cell.text),
            RowFormat::Json | RowFormat::Ndjson => return None,
        };
        let former = self.id()?.fill_with(Some(&Row::of(json)?), text_of).ok()??;
        FlowId::new(&former).ok().filter(|former| former != current)
    }
}

/// What a YAML library makes of a text that may be a number.
fn as_yaml_value(text: &str) -> Option<String> {
    let is_plain_number = !text.starts_with('0') && text.bytes().all(|b| b.is_ascii_digit());
    if is_plain_number || text.len() > 64 || !text.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let number = serde_saphyr::from_str::<Value>(text).ok().filter(Value::is_number)?.to_string();
    Some(number.strip_suffix(".0").unwrap_or(&number).to_owned())
}
