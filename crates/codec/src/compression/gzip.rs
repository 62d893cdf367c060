//! The gzip format (RFC 1952).

use std::io::Write as _;

use flate2::write::GzDecoder;

use super::{Cause, FormatDecoder};

/// The first byte of every member.
const MAGIC_BYTE: u8 = 0x1f;

/// Decodes a series of gzip members.
#[derive(Default)]
pub(super) struct Members {
    /// The decoder of the current member. It accepts no more input once the member is complete.
    member: Option<GzDecoder<Vec<u8>>>,
    /// True once a member has ended. The `gzip` program ignores zero bytes after a member, which some writers add as
    /// padding.
    allows_padding: bool,
}

impl FormatDecoder for Members {
    fn decode(&mut self, input: &mut &[u8], output: &mut Vec<u8>) -> Result<(), Cause> {
        while let Some(first) = input.first() {
            let member = match (&mut self.member, *first) {
                (Some(member), _) => member,
                (member @ None, MAGIC_BYTE) => member.insert(GzDecoder::new(Vec::new())),
                (None, 0) if self.allows_padding => {
                    *input = &input[input.iter().take_while(|byte| **byte == 0).count()..];
                    return Ok(());
                }
                (None, _) => return Err(Cause::WrongFormat),
            };
            // One write fills the library's buffer of 32 KiB at most once, and the flush returns what it holds back.
            let (written, flushed) = (member.write(input), member.flush());
            output.append(member.get_mut());
            let written = flushed.and(written).map_err(|_| Cause::Corrupt)?;
            *input = &input[written..];
            if written > 0 {
                break;
            }
            member.try_finish().map_err(|_| Cause::WrongChecksum)?;
            (self.member, self.allows_padding) = (None, true);
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Cause> {
        let Some(mut member) = self.member.take() else { return Ok(()) };
        // The library reports a missing checksum and a wrong one alike. Only a complete member refuses another byte.
        match member.write(&[0]) {
            Ok(0) => member.try_finish().map_err(|_| Cause::WrongChecksum),
            Ok(_) | Err(_) => Err(Cause::Truncated),
        }
    }
}
