//! Explains a catalog: the guarantees of the flows that its template produces, and how those flows follow the list.

use tenure_document::{
    catalog::{CatalogDocument, TemplateValue},
    flow::spec::Value,
    load::SampleFlow,
};

use super::{super::ClientOptions, Explanation, Failure, caveats, explain, show};

/// Explains each of a catalog's templates. The catalog's rows are not read.
pub(super) fn explain_catalog(ask: &ClientOptions, catalog: &CatalogDocument) -> Result<Vec<Explanation>, Failure> {
    let name = catalog.catalog.as_str();
    let samples = SampleFlow::all(catalog).map_err(|problems| {
        let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
        Failure::failed(format!(
            "cannot explain the catalog {name} without its rows, because sample values do not make a valid flow \
             ({}); `tenure catalog check FILE` prints some of its flows, which you can save and explain",
            problems.join("; ")
        ))
    })?;
    Ok(samples.iter().enumerate().map(|(index, sample)| explain_template(ask, catalog, index, sample)).collect())
}

fn explain_template(ask: &ClientOptions, catalog: &CatalogDocument, index: usize, sample: &SampleFlow) -> Explanation {
    let name = catalog.catalog.as_str();
    let mut explained = explain(&sample.spec);
    if let Some(caveat) = caveats::about_catalog(ask, name, &sample.spec) {
        explained.withdraw(caveat);
    }
    if let Some(TemplateValue::Scalar(Value::Text(id))) = catalog.flow.get("id") {
        explained.id.clone_from(id);
    }
    explained.catalog = Some(name.to_owned());
    if let Some(choice) = catalog.templates.get(index) {
        let rows = match choice.only.is_empty() {
            true => "all other rows".to_owned(),
            false => format!("the rows that match {}", serde_json::json!(choice.only)),
        };
        explained.because.push(("template", format!("this describes `templates.{index}`, which is for {rows}")));
    }
    explained.because.extend([("rows", rows(catalog)), ("removals", removals(catalog))]);
    let assumed = sample.from_rows.iter().filter(|(path, _)| affects_guarantees(path)).map(|(path, value)| {
        format!("`{path}` comes from each row, so the guarantees can differ between flows; {value:?} is assumed here")
    });
    explained.notes = assumed.chain(explained.notes).collect();
    explained
}

/// Returns whether the explanation depends on the field at `path`. It is false for every field that can hold a secret.
fn affects_guarantees(path: &str) -> bool {
    matches!(
        path.split('.').collect::<Vec<_>>().as_slice(),
        ["codec", _, "position", ..]
            | ["source", "readers"]
            | ["source", _, "tls" | "events"]
            | ["supervision", "on_lease_loss" | "freshness"]
            | ["sink", _, "on_conflict" | "linger"]
            | ["backfill", "margin"]
            | ["continuity", "mode" | "window"]
    )
}

fn rows(catalog: &CatalogDocument) -> String {
    let row = catalog.each.as_ref().map_or_else(|| "row".to_owned(), |pointer| format!("element of {pointer}"));
    let per =
        catalog.split.as_ref().map(|it| format!(" for every {} items of `{}`", it.max, it.param)).unwrap_or_default();
    format!(
        "each {row} becomes one flow{per}, and the list is read from {} every {}\nif a read fails or a row is bad, the \
         existing flows keep running unchanged",
        catalog.from.kind(),
        show::span(catalog.every.0)
    )
}

fn removals(catalog: &CatalogDocument) -> String {
    format!(
        "a flow is removed once its row has been missing for {}\nremovals are held for approval if they would exceed \
         {} of the flows within 24 hours; up to 3 are always allowed",
        show::span(catalog.removals.after.0),
        String::from(catalog.removals.most)
    )
}
