//! Deserialises a [`Column`]. A derived untagged enum would not report which key or value is wrong.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

use super::{
    Column, ComputedColumn, DateOrder, EpochColumn, EpochUnit, FormatColumn, HeaderColumn, MetaColumn, MetaName,
    ParamColumn, TypedColumn,
};

/// The keys of all forms of a column.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    at: Option<String>,
    #[serde(rename = "type")]
    sql_type: Option<String>,
    param: Option<String>,
    date_order: Option<DateOrder>,
    epoch: Option<EpochUnit>,
    format: Option<String>,
    time_at: Option<String>,
    time_zone: Option<String>,
    meta: Option<MetaName>,
    header: Option<String>,
    level: Option<u8>,
    #[serde(default)]
    base64: bool,
    decimal: Option<Box<str>>,
    thousands: Option<Box<str>>,
    #[serde(default)]
    round: bool,
    expr: Option<String>,
    #[serde(default)]
    with: BTreeMap<String, String>,
}

impl Keys {
    fn into_column<E: de::Error>(self) -> Result<Column, E> {
        let Keys {
            at,
            sql_type,
            param,
            date_order,
            epoch,
            format,
            time_at,
            time_zone,
            meta,
            header,
            level,
            base64,
            decimal,
            thousands,
            round,
            expr,
            with,
        } = self;
        // With `meta: key`, the pointer refers to the key instead of the record.
        let (at, in_key) = if meta == Some(MetaName::Key) { (None, at.map(Box::from)) } else { (at, None) };
        let origin = at_most_one([
            ("at", at.is_some()),
            ("param", param.is_some()),
            ("meta", meta.is_some()),
            ("header", header.is_some()),
        ])?;
        let conversion = at_most_one([
            ("date_order", date_order.is_some()),
            ("epoch", epoch.is_some()),
            (if format.is_some() { "format" } else { "time_zone" }, format.is_some() || time_zone.is_some()),
            (if decimal.is_some() { "decimal" } else { "thousands" }, decimal.is_some() || thousands.is_some()),
        ])?;
        if let Some(other) = conversion.or(base64.then_some("base64")).filter(|_| in_key.is_some()) {
            return Err(E::custom(format!("`{other}` cannot be used for a part of a decoded key")));
        }
        if let (Some(origin), Some(conversion), None) = (origin, conversion, &at) {
            return Err(E::custom(format!("`{conversion}` requires `at`, and cannot be used in a `{origin}` column")));
        }
        if expr.is_none() && !with.is_empty() {
            return Err(E::custom("`with` requires `expr`"));
        }
        if expr.is_some() && at.is_none() {
            return Err(E::custom("`expr` requires `at` with a pointer into the record"));
        }
        if let Some(other) = conversion.filter(|_| expr.is_some() && epoch.is_none()) {
            return Err(E::custom(format!("give `expr` or `{other}`, not both")));
        }
        if time_at.is_some() && format.is_none() {
            return Err(E::custom("`time_at` requires a `format`, such as \"%Y-%m-%d %H:%M:%S\""));
        }
        if level.is_some() && meta != Some(MetaName::Topic) {
            return Err(E::custom("`level` requires `meta: topic`"));
        }
        if base64 && header.is_none() && !matches!(meta, Some(MetaName::Key | MetaName::Headers)) {
            return Err(E::custom("`base64` requires `header`, `meta: headers` or `meta: key`"));
        }
        if round && (param.is_some() || header.is_some()) {
            return Err(E::custom("`round` requires `at` or `meta`"));
        }
        Ok(match (at, param, meta, header) {
            (Some(at), ..) => match (expr, epoch) {
                (Some(expr), _) => {
                    Column::Computed(Box::new(ComputedColumn { at, expr, with, sql_type, epoch, round }))
                }
                (_, Some(epoch)) => Column::Epoch(Box::new(EpochColumn { at, sql_type, epoch, round })),
                _ if format.is_some() || time_zone.is_some() => {
                    Column::Format(Box::new(FormatColumn { at, time_at, sql_type, format, time_zone, round }))
                }
                _ => Column::Typed(TypedColumn { at, sql_type, date_order, decimal, thousands, round }),
            },
            (_, Some(param), ..) => Column::Param(ParamColumn { param, sql_type }),
            (_, _, Some(meta), _) => Column::Meta(MetaColumn { meta, at: in_key, level, base64, sql_type, round }),
            (.., Some(header)) => Column::Header(HeaderColumn { header, base64, sql_type }),
            (None, None, None, None) => return Err(E::custom("the key `at` is missing")),
        })
    }
}

/// Returns the key that is present, or an error if several are.
fn at_most_one<E: de::Error, const N: usize>(keys: [(&'static str, bool); N]) -> Result<Option<&'static str>, E> {
    let mut present = keys.into_iter().filter_map(|(key, is_present)| is_present.then_some(key));
    match (present.next(), present.next()) {
        (Some(one), Some(other)) => Err(E::custom(format!("give `{one}` or `{other}`, not both"))),
        (only, _) => Ok(only),
    }
}

struct ColumnVisitor;

impl<'de> Visitor<'de> for ColumnVisitor {
    type Value = Column;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON pointer such as /seq, or a mapping with at and type")
    }

    fn visit_str<E: de::Error>(self, pointer: &str) -> Result<Column, E> {
        Ok(Column::At(pointer.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Column, A::Error> {
        Keys::deserialize(MapAccessDeserializer::new(map))?.into_column()
    }
}

impl<'de> Deserialize<'de> for Column {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Column, D::Error> {
        deserializer.deserialize_any(ColumnVisitor)
    }
}
