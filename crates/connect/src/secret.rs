//! Secrets are references; here they become values, on the node that needs them.

use tenure_core::flow::{Reason, reason::Code, spec::Secret};

/// The secret's value, without surrounding white space.
///
/// # Errors
/// [`Code::SecretMissing`], naming the variable or the file and never a value.
pub fn resolve(secret: &Secret) -> Result<String, Reason> {
    let missing = |detail: String| Reason::new(Code::SecretMissing, detail);
    let (place, value) = match secret {
        Secret::Env(name) => {
            let value = std::env::var(name).map_err(|_| "is not set on this node (or is not text)".to_owned());
            (format!("the environment variable {name}"), value)
        }
        Secret::File(path) => {
            let value = std::fs::read_to_string(path).map_err(|error| format!("cannot be read on this node: {error}"));
            (format!("the file {path}"), value)
        }
        Secret::Value(value) => return Ok(value.trim().to_owned()),
        Secret::Sealed(_) => return Err(missing("a sealed secret is opened by nodes of its cluster only".to_owned())),
    };
    let value = value.map_err(|why| missing(format!("{place} {why}")))?;
    let value = value.trim();
    if value.is_empty() {
        return Err(missing(format!("{place} is empty on this node")));
    }
    Ok(value.to_owned())
}

/// As [`resolve`], but a file is read on a thread that may block.
pub(crate) async fn resolve_elsewhere(secret: &Secret) -> Result<String, Reason> {
    let Secret::File(_) = secret else { return resolve(secret) };
    let secret = secret.clone();
    let read = tokio::task::spawn_blocking(move || resolve(&secret)).await;
    read.unwrap_or_else(|error| Err(Reason::new(Code::SecretMissing, format!("a secret could not be read: {error}"))))
}

/// True if somebody shows that secret. Digests are compared, so the time that it takes tells nothing.
pub fn is_same(shown: &str, secret: &str) -> bool {
    let [shown, secret] = [shown, secret].map(|text| ring::digest::digest(&ring::digest::SHA256, text.as_bytes()));
    shown.as_ref() == secret.as_ref()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_secret_names_its_place() {
        let error = resolve(&Secret::Env("TENURE_TEST_NOT_SET".into())).unwrap_err();
        assert_eq!(error.code, Code::SecretMissing);
        assert!(error.detail.contains("TENURE_TEST_NOT_SET"), "{error}");
        let error = resolve(&Secret::File("/no/such/file".into())).unwrap_err();
        assert!(error.detail.contains("/no/such/file"), "{error}");
    }

    #[test]
    fn a_secret_file_may_end_with_a_newline() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "postgres://x\n").unwrap();
        let secret = Secret::File(file.path().to_str().unwrap().into());
        assert_eq!(resolve(&secret).unwrap(), "postgres://x");
        std::fs::write(file.path(), " \n").unwrap();
        assert!(resolve(&secret).unwrap_err().detail.ends_with("is empty on this node"));
    }
}
