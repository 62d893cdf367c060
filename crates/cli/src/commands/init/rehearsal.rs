//! Decodes the sample with the generated document, so that a document which cannot read its feed is never printed.

use tenure_codec::{
    decoder::{Decoded, Decoder},
    record::Batch,
};
use tenure_document::flow::Spec;

use super::sample::Sample;
use crate::commands::{masking::shortened, show::count};

/// The document is refused if it rejects more than one in this many records, apart from a greeting.
const MIN_RECORDS_PER_REJECTED: usize = 10;
const MAX_GREETING_LINES: usize = 2;

/// Returns a note if some of the sample would not be stored.
///
/// # Errors
/// Explains why the document does not work.
pub(super) fn rehearse(spec: &Spec, sample: &Sample) -> Result<Option<String>, String> {
    let (mut decoder, mut total, mut error) = (Decoder::new(spec, None), Decoded::default(), None);
    decoder.splitter.convert_with(sample.converter.clone());
    for (at, message) in sample.messages.iter().enumerate() {
        let as_text = || spec.codec.encode(&format!("{message}\n")).unwrap_or_default();
        let (bytes, mut batch): (Vec<u8>, _) =
            (sample.originals.get(at).cloned().unwrap_or_else(as_text), Batch::default());
        let mut rest = &bytes[..];
        match decoder.message(rest, &mut batch) {
            Some(decoded) => total += decoded,
            None => std::iter::from_fn(|| decoder.next(&mut rest, &mut batch)).for_each(|decoded| total += decoded),
        }
        if sample.converter.is_some() {
            total += decoder.end_record(&mut batch).unwrap_or_default();
        }
        error = batch.rejected.pop().map(|it| shortened(&sample.masks.text(&it.error), 300)).or(error);
    }
    let of_all = |number: usize| format!("{number} of {}", count(total.records(), "sampled record"));
    let rejects = error.map(|error| format!("rejects {}: {error}", of_all(total.rejected)));
    if total.rows == 0 || total.rejected.saturating_sub(MAX_GREETING_LINES) * MIN_RECORDS_PER_REJECTED > total.records()
    {
        let why = rejects.unwrap_or_else(|| "stores none of the sampled records".to_owned());
        return Err(format!("cannot write a working document, because the best one {why}"));
    }
    let filters = (total.filtered > 0)
        .then(|| format!("filters out {}, which have other shapes; check the codec's `where`", of_all(total.filtered)));
    let effects = Vec::from_iter(filters.into_iter().chain(rejects));
    Ok((!effects.is_empty()).then(|| format!("the document {}", effects.join(". It also "))))
}
