//! Hides secrets in rejected records, and keeps an encrypted copy from which a replay restores the exact record.
//!
//! A rejected record may be an error message in which the upstream echoes a secret. It may also be the only copy of real
//! data that just resembles a part of one.

use std::{borrow::Cow, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use tenure_codec::record::{Rejected, RejectionGuard, SECRETS_HIDDEN, StoredDetails};
use tenure_system::keyring::Keyring;

use super::SourceSecrets;

/// The contents of a sealed copy. Its JSON form is a stored format.
#[derive(Serialize, Deserialize)]
struct SealedCopy {
    error: String,
    /// The record in Base64.
    raw: String,
    length: u64,
    stage: Option<String>,
    original: Option<String>,
    context: Option<String>,
    /// The names and values of the secrets in the record. The flow may have others by the time of a replay.
    secrets: Vec<(String, String)>,
}

/// Hides `secrets` in a record. Without `keys`, a record that has changed cannot be replayed.
pub fn hide(record: &mut Rejected, secrets: &SourceSecrets, keys: Option<&Keyring>) {
    let exact = record.clone();
    let is_changed = record.hide_secrets(|text, is_cut| secrets.redact_record(text, is_cut));
    let notice = if is_changed { SECRETS_HIDDEN } else { "" };
    record.error = (secrets.redact(std::mem::take(&mut record.error).into()) + notice).into();
    let is_replayable = exact.awaits_conversion()
        || exact.stage.is_replayable() && (exact.is_complete() || exact.details(usize::MAX).original.is_some());
    if let Some(keys) = keys.filter(|_| is_changed && is_replayable) {
        record.set_sealed(keys.seal_bytes(&SealedCopy::of(exact, secrets).to_json()));
    }
}

/// Returns a guard that applies [`hide`] to the rows that a table rejects.
pub fn guard(secrets: SourceSecrets, keys: Option<Arc<Keyring>>) -> RejectionGuard {
    Arc::new(move |record| hide(record, &secrets, keys.as_deref()))
}

/// Returns a guard that marks each record as one of a backfill, before `then` seals it.
pub fn guard_of_backfill(then: RejectionGuard) -> RejectionGuard {
    Arc::new(move |record| {
        record.mark_as_backfill();
        then(record);
    })
}

/// Returns the exact record, and adds its secrets to `secrets`. Returns `None` unless `keys` open its sealed copy.
pub fn restore(record: &Rejected, keys: &Keyring, secrets: &mut SourceSecrets) -> Option<Rejected> {
    let copy: SealedCopy = serde_json::from_slice(&keys.open_bytes(record.sealed()?)?).ok()?;
    let details = StoredDetails {
        stage: copy.stage.as_deref(),
        original: copy.original.as_deref().map(str::as_bytes),
        context: copy.context.map(Cow::Owned),
    };
    let raw = BASE64_STANDARD.decode(copy.raw).ok()?;
    copy.secrets.iter().for_each(|(name, value)| *secrets = secrets.with_credential(name, value));
    Some(Rejected::from_stored(&copy.error, raw.into(), copy.length, details))
}

impl SealedCopy {
    fn of(mut record: Rejected, secrets: &SourceSecrets) -> SealedCopy {
        record.set_count(1);
        let occurs = |(name, value): &(&str, &str)| {
            let secret = SourceSecrets::default().with_credential(name, value);
            record.clone().hide_secrets(|text, is_cut| secret.redact_record(text, is_cut))
                || secret.redact(record.error.to_string()) != *record.error
        };
        let StoredDetails { stage, original, context } = record.details(usize::MAX);
        SealedCopy {
            error: record.error.to_string(),
            raw: BASE64_STANDARD.encode(&record.raw),
            length: record.length,
            stage: stage.map(str::to_owned),
            original: original.map(|bytes| String::from_utf8_lossy(bytes).into_owned()),
            context: context.map(Cow::into_owned),
            secrets: secrets.values().filter(occurs).map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        }
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the value has no maps")
    }
}

#[cfg(test)]
mod tests {
    use tenure_codec::record::RejectionStage;

    use super::*;

    fn hidden(secret: &str, mut record: Rejected, keys: Option<&Keyring>) -> Rejected {
        hide(&mut record, &SourceSecrets::default().with_credential("s", secret), keys);
        record
    }

    #[test]
    fn a_replay_gets_the_exact_record_and_the_table_gets_no_secret() {
        let (keys, secret) = (Keyring::random(), "/v1/shipments?status=delivered&key=Zq81hT0pLw93");
        let exact = Rejected::new("bad value \"Zq81hT0pLw93\"", b"\xff delivered Zq81hT0pLw93");
        let stored = hidden(secret, exact.clone(), Some(&keys));
        assert_eq!(&*stored.raw, b"\xff {s} {s}");
        assert!(!format!("{stored:?}").contains("Zq81hT0p"), "{stored:?}");
        assert_eq!(stored, hidden(secret, exact.clone(), Some(&keys)), "identical records stay identical");

        let mut secrets = SourceSecrets::default();
        assert_eq!(restore(&stored, &Keyring::random(), &mut secrets), None);
        assert_eq!(restore(&stored, &keys, &mut secrets), Some(exact));
        assert_eq!(Vec::from_iter(secrets.values()), [("s", secret)]);
    }

    #[test]
    fn the_start_of_a_secret_is_hidden_only_where_a_record_is_cut_off() {
        let record = |stage| Rejected::new("x", b"Frankfurt to Frankfurt2026").at_stage(stage);
        assert_eq!(hidden("Frankfurt2026!", record(RejectionStage::Codec), None), record(RejectionStage::Codec));
        assert_eq!(&*hidden("Frankfurt2026!", record(RejectionStage::CutOff), None).raw, b"Frankfurt to {s}");
    }

    #[test]
    fn the_host_and_path_of_a_secret_url_stay_visible() {
        let record = Rejected::new("x", b"instruments of api.example.com, k3y-0123456789");
        let stored = hidden("https://api.example.com/v1/instruments?key=k3y-0123456789", record, None);
        assert_eq!(&*stored.raw, b"instruments of api.example.com, {s}");
        assert_eq!(&*stored.error, "x; secrets are hidden in the stored record");
    }
}
