//! Random IDs from the operating system.

use tenure_document::token::Holder;

/// Generates the random 128-bit ID of this process.
///
/// # Panics
/// If the operating system cannot provide random numbers.
pub fn random_holder() -> Holder {
    Holder(random())
}

/// Returns 128 random bits. Panics if the operating system cannot provide them.
pub fn random() -> u128 {
    let mut bytes = [0u8; 16];
    // Without entropy, two processes could get the same ID, so there is no safe fallback.
    getrandom::fill(&mut bytes).expect("the operating system provides random numbers");
    u128::from_le_bytes(bytes)
}
