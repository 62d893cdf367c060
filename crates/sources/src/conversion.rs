//! Loads what a flow's codec needs to convert binary messages.

use std::sync::Arc;

use tenure_codec::conversion::{Base64Converter, Converter};
use tenure_document::flow::{Reason, Spec, reason::Code};
use tokio::io::AsyncReadExt;

/// Maximum size of a file with Protobuf descriptors, in bytes.
const MAX_DESCRIPTOR_BYTES: u64 = 16 * 1024 * 1024;

/// Returns `None` if the flow's codec reads text, or if the flow has no records.
pub(crate) async fn load(spec: &Spec) -> Result<Option<Arc<dyn Converter>>, Reason> {
    if !spec.codec.converts_messages() || spec.copies_body() {
        return Ok(None);
    }
    let mut descriptors = Vec::new();
    if let Some(path) = spec.codec.descriptors() {
        let read = async {
            tokio::fs::File::open(path).await?.take(MAX_DESCRIPTOR_BYTES + 1).read_to_end(&mut descriptors).await
        };
        let missing = |why| Reason::new(Code::SecretMissing, format!("cannot read the descriptors in {path}: {why}"));
        if read.await.map_err(|error| missing(error.to_string()))? as u64 > MAX_DESCRIPTOR_BYTES {
            return Err(missing(format!("the file has more than {MAX_DESCRIPTOR_BYTES} bytes")));
        }
    }
    let converter: Result<Arc<dyn Converter>, String> = match spec.codec.binary_format() {
        None => Ok(Arc::new(Base64Converter)),
        #[cfg(feature = "decode")]
        Some(format) => tenure_formats::JsonConverter::new(spec, format, &descriptors)
            .map(|it| Arc::new(it) as _)
            .map_err(|error| error.0),
        #[cfg(not(feature = "decode"))]
        Some(_) => {
            Err("this build of Tenure has no `decode`; use a release package, or build with `--features decode`"
                .to_owned())
        }
    };
    converter.map(Some).map_err(|why| Reason::new(Code::SourceFailed, why))
}
