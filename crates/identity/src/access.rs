//! API tokens. They are signed rather than stored. A token states when it was created, so that a revocation can
//! cover the existing tokens of a name without covering their replacement.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256, Key};
use tenure_director_rules::Prefix;
use tenure_document::id::ServiceName;
use time::UtcDateTime;

use crate::{
    authority::public_key,
    derive::{IdentityError, derive},
    secret::Secrets,
};

/// The prefix of every API token.
const TOKEN_PREFIX: &str = "tenure1";
/// The role in a read-only token with labels.
const LABELLED_ROLE: &str = "labelled";
/// Takes the place of the creation time in an [internal](Origin::Internal) token.
const INTERNAL_MARK: &str = "own";
const SECONDS_PER_DAY: u64 = 86_400;

/// The permissions that an API token grants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessRole {
    /// Read-only access.
    Read,
    /// Read and write access.
    Admin,
    /// Permission to advertise one service to directors; see [`Access::to_advertise`].
    Advertise,
    /// Permission to sync with directors, which lets the caller act as a director.
    Director,
}

/// Where an API token comes from, which decides whether a revocation covers it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The token states no creation time, so every revocation of its name covers it.
    Undated,
    /// `tenure token` created the token at this time, in Unix milliseconds.
    CreatedAt(i64),
    /// A process that has the cluster secret signed the token for its own request. No revocation covers it.
    Internal,
}

impl Origin {
    /// Returns the creation time to compare with a revocation, or `None` if the token cannot be revoked.
    pub fn revocable_since(self) -> Option<i64> {
        match self {
            Origin::Undated => Some(i64::MIN),
            Origin::CreatedAt(unix_ms) => Some(unix_ms),
            Origin::Internal => None,
        }
    }
}

/// The identity and permissions of an API caller, as stated in its token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Access {
    /// The caller's permissions.
    pub role: AccessRole,
    /// The caller's name, which is logged with each change that it requests.
    pub name: String,
    /// The last day on which the token is valid, as `YYYYMMDD`.
    pub until: String,
    /// If not empty, the caller may only read, and sees only the flows that have all of these labels.
    pub labels: BTreeMap<String, String>,
    /// Where the token comes from.
    pub origin: Origin,
}

/// Limits warnings about expiring API tokens to one per token name and day.
#[derive(Debug, Default)]
pub struct ExpiryReminder(Mutex<BTreeSet<(String, String)>>);

/// The number of days before a token's expiry at which warnings begin.
const EXPIRY_WARNING_DAYS: u64 = 14;

impl ExpiryReminder {
    /// Returns whether to warn now that this API token expires soon. There is no warning for a token that expires today
    /// or tomorrow. Nodes and commands generate such short-lived tokens automatically, and nobody needs to renew them.
    pub fn is_due(&self, access: &Access) -> bool {
        if access.until <= day(1) || access.until > day(EXPIRY_WARNING_DAYS) {
            return false;
        }
        let (today, mut warned) = (day(0), self.0.lock());
        warned.retain(|(on, _)| *on == today);
        warned.insert((today, access.name.clone()))
    }
}

/// The reason why an API token is invalid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InvalidToken {
    /// The text does not have the format of a token.
    Malformed,
    /// The token was not signed with any of this cluster's secrets.
    Foreign,
    /// The token has expired. Holds the last day on which it was valid.
    Expired(String),
}

/// Returns the UTC date `ahead` days from now, as `YYYYMMDD`.
pub fn day(ahead: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs());
    let then = i64::try_from(now.saturating_add(ahead.saturating_mul(SECONDS_PER_DAY))).unwrap_or(i64::MAX);
    let then = UtcDateTime::from_unix_timestamp(then).unwrap_or(UtcDateTime::MAX);
    format!("{:04}{:02}{:02}", then.year(), then.month() as u8, then.day())
}

/// Returns the wall clock in Unix milliseconds.
pub fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as i64)
}

/// Returns whether `name` is a valid token name. Dots are not allowed, because they separate the parts of a token.
pub fn is_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
}

impl AccessRole {
    fn as_str(self) -> &'static str {
        match self {
            AccessRole::Read => "read",
            AccessRole::Admin => "admin",
            AccessRole::Advertise => "advertise",
            AccessRole::Director => "director",
        }
    }
}

impl Access {
    /// Returns the permissions of a role, for all flows.
    pub fn new(role: AccessRole, name: String, until: String) -> Access {
        Access { role, name, until, labels: BTreeMap::new(), origin: Origin::Undated }
    }

    /// Returns the permissions with which the process `name` signs its own requests. They last until the end of
    /// tomorrow, in case the receiver's clock shows a later date.
    pub fn internal(role: AccessRole, name: &str) -> Access {
        Access { origin: Origin::Internal, ..Access::new(role, name.replace('.', "-"), day(1)) }
    }

    /// Returns the permission to advertise `service` for `paths` and all paths below them. The service and the paths
    /// are encoded in the API token's name, for example `files:/a:/b`. Each dot is replaced by `+`.
    pub fn to_advertise(service: &ServiceName, paths: &[Prefix], until: String) -> Access {
        let name = paths.iter().fold(service.to_string(), |name, path| format!("{name}:{path}"));
        Access::new(AccessRole::Advertise, name.replace('.', "+"), until)
    }

    /// Returns the service and paths that this token may advertise, or `None` if it has another role.
    pub fn advertises(&self) -> Option<(String, Vec<Prefix>)> {
        let name = (self.role == AccessRole::Advertise).then(|| self.name.replace('+', "."))?;
        let mut parts = name.split(':');
        Some((parts.next()?.to_owned(), parts.filter_map(|path| Prefix::new(path).ok()).collect()))
    }

    fn payload(&self) -> String {
        let role = if self.labels.is_empty() { self.role.as_str() } else { LABELLED_ROLE };
        let texts = self.labels.iter().flat_map(|(key, value)| [key, value]);
        let name = texts.fold(self.name.clone(), |name, text| format!("{name}~{}", hex::encode(text)));
        // The origin follows the date within the same part, which therefore still sorts by date.
        let origin = match self.origin {
            Origin::Undated => String::new(),
            Origin::CreatedAt(unix_ms) => format!("-{unix_ms}"),
            Origin::Internal => format!("-{INTERNAL_MARK}"),
        };
        format!("{TOKEN_PREFIX}.{role}.{name}.{}{origin}", self.until)
    }

    /// Creates an API token that grants these permissions. It is signed with the first of `secrets`.
    ///
    /// # Errors
    /// Fails only if key derivation fails, which is not expected.
    pub fn token(&self, secrets: &Secrets) -> Result<String, IdentityError> {
        let first = secrets.iter().next().ok_or("there is no cluster secret")?;
        let (payload, authority) = (self.payload(), public_key(secrets)?);
        let signature = hmac::sign(&key(first)?, payload.as_bytes());
        Ok(format!("{payload}.{}.{}", hex::encode(signature), hex::encode(authority)))
    }

    /// Creates one API token per secret, and joins them with commas. Nodes send the whole list to each other, because
    /// during a secret rotation the receiver may know only one of the secrets.
    ///
    /// # Errors
    /// Fails only if key derivation fails, which is not expected.
    pub fn tokens(&self, secrets: &Secrets) -> Result<String, IdentityError> {
        let all: Result<Vec<String>, IdentityError> = secrets.each().map(|secret| self.token(&secret)).collect();
        Ok(all?.join(","))
    }

    /// Verifies a comma-separated list of API tokens. Returns the access granted by the first token that is valid on
    /// `today`.
    ///
    /// # Errors
    /// If all tokens are invalid, returns the error for the first token.
    pub fn check(tokens: &str, secrets: &Secrets, today: &str) -> Result<Access, InvalidToken> {
        let mut checked = tokens.split(',').map(|token| Access::check_one(token, secrets, today));
        let first = checked.next().unwrap_or(Err(InvalidToken::Malformed));
        first.or_else(|why| checked.find_map(Result::ok).ok_or(why))
    }

    fn parse(role: &str, name: &str, dates: &str) -> Option<Access> {
        let (until, origin) = match dates.split_once('-') {
            None => (dates, Origin::Undated),
            Some((until, INTERNAL_MARK)) => (until, Origin::Internal),
            Some((until, unix_ms)) => (until, Origin::CreatedAt(unix_ms.parse().ok()?)),
        };
        let new = |role, name: &str| Access { origin, ..Access::new(role, name.to_owned(), until.to_owned()) };
        if role != LABELLED_ROLE {
            let mut roles =
                [AccessRole::Read, AccessRole::Admin, AccessRole::Advertise, AccessRole::Director].into_iter();
            return Some(new(roles.find(|known| known.as_str() == role)?, name));
        }
        let (name, labels) = name.split_once('~')?;
        let mut texts = labels.split('~').map(|text| String::from_utf8(hex::decode(text).ok()?).ok());
        let mut access = new(AccessRole::Read, name);
        while let Some(key) = texts.next() {
            access.labels.insert(key?, texts.next()??);
        }
        Some(access)
    }

    fn check_one(token: &str, secrets: &Secrets, today: &str) -> Result<Access, InvalidToken> {
        let parts: Vec<&str> = token.trim().split('.').collect();
        let [TOKEN_PREFIX, role, name, dates, signature, _] = parts[..] else { return Err(InvalidToken::Malformed) };
        let (Some(access), Some(signature)) = (Access::parse(role, name, dates), hex::decode(signature).ok()) else {
            return Err(InvalidToken::Malformed);
        };
        let payload = access.payload();
        let ours = |secret| key(secret).is_ok_and(|key| hmac::verify(&key, payload.as_bytes(), &signature).is_ok());
        if !secrets.iter().any(ours) {
            return Err(InvalidToken::Foreign);
        }
        if *access.until < *today { Err(InvalidToken::Expired(access.until)) } else { Ok(access) }
    }
}

/// True if any of these comma-separated tokens claims to have labels. The tokens are not verified.
pub fn has_labels(tokens: &str) -> bool {
    tokens.split(',').any(|token| token.trim().split('.').take(2).eq([TOKEN_PREFIX, LABELLED_ROLE]))
}

/// Extracts the public key of the cluster's certificate authority from an API token. Clients use the key to verify the
/// server.
pub fn cluster_of(token: &str) -> Option<[u8; 32]> {
    let (_, authority) = token.trim().strip_prefix(TOKEN_PREFIX)?.rsplit_once('.')?;
    hex::decode(authority).ok()?.try_into().ok()
}

fn key(secret: &[u8]) -> Result<Key, IdentityError> {
    Ok(Key::new(HMAC_SHA256, &derive(secret, "access tokens")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef";
    const NEW: &str = "fedcba9876543210fedcba9876543210";

    fn secrets(text: &str) -> Secrets {
        Secrets::parse(text).unwrap()
    }

    fn access() -> Access {
        Access::new(AccessRole::Read, "ci".to_owned(), "20270131".to_owned())
    }

    #[test]
    fn an_api_token_is_valid_until_the_end_of_its_expiry_day() {
        let token = access().token(&secrets(OLD)).unwrap();
        let check = |secret, today| Access::check(&token, &secrets(secret), today);
        assert_eq!(check(OLD, "20270131"), Ok(access()));
        let both = format!("{NEW} {OLD}");
        assert_eq!(check(&both, "20261231"), Ok(access()));
        assert_eq!(check(OLD, "20270201"), Err(InvalidToken::Expired("20270131".to_owned())));
        assert_eq!(check(NEW, "20270131"), Err(InvalidToken::Foreign));
        assert_eq!(cluster_of(&token), Some(public_key(&secrets(OLD)).unwrap()));

        let of_a_node = access().tokens(&secrets(&both)).unwrap();
        for known in [OLD, NEW] {
            assert_eq!(Access::check(&of_a_node, &secrets(known), "20270131"), Ok(access()));
        }
        assert_eq!(Access::check(&of_a_node, &secrets(&OLD.replace('0', "9")), "20270131"), Err(InvalidToken::Foreign));
    }

    #[test]
    fn a_modified_or_malformed_token_is_rejected() {
        let token = access().token(&secrets(OLD)).unwrap();
        for (part, other) in [(".read.", ".admin."), (".ci.", ".me."), ("20270131", "20990131")] {
            let forged = token.replace(part, other);
            assert_eq!(Access::check(&forged, &secrets(OLD), "20270101"), Err(InvalidToken::Foreign), "{forged}");
        }
        for text in ["", "tenure1", "tenure1.read.ci.20270131.x.y", &token[1..]] {
            assert_eq!(Access::check(text, &secrets(OLD), "20270101"), Err(InvalidToken::Malformed), "{text}");
        }
    }

    #[test]
    fn the_origin_of_a_token_can_be_neither_changed_nor_removed() {
        let dated = Access { origin: Origin::CreatedAt(17), ..access() };
        let token = dated.token(&secrets(OLD)).unwrap();
        let check = |token: &str| Access::check(token, &secrets(OLD), "20270131");
        assert_eq!(check(&token), Ok(dated));
        for other in [".", "-18.", "-own."] {
            assert_eq!(check(&token.replace("-17.", other)), Err(InvalidToken::Foreign), "{other}");
        }
    }

    #[test]
    fn the_labels_of_a_token_can_be_neither_changed_nor_removed() {
        let labels = [("customer", "a.b~c,ü"), ("zone", "")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        let labelled = Access { labels: labels.into(), ..access() };
        let token = labelled.token(&secrets(OLD)).unwrap();
        let check = |token: &str| Access::check(token, &secrets(OLD), "20270101");
        assert_eq!((check(&token), has_labels(&token)), (Ok(labelled), true));
        let zone = format!("~{}~", hex::encode("zone"));
        for (part, other) in [(".labelled.", ".read."), (&zone, ""), ("~61", "~62")] {
            assert_eq!(check(&token.replace(part, other)), Err(InvalidToken::Foreign), "{part}");
        }
    }

    #[test]
    fn a_token_that_expires_soon_causes_at_most_one_warning_a_day() {
        let (reminder, until) = (ExpiryReminder::default(), |days| Access { until: day(days), ..access() });
        let due: Vec<bool> = [300, 1, 10, 10].map(|days| reminder.is_due(&until(days))).into();
        assert_eq!(due, [false, false, true, false]);
    }

    #[test]
    fn expiry_dates_sort_chronologically_as_text() {
        assert!(day(0) <= day(1) && day(1) < day(400) && day(0).len() == 8);
        assert!(is_name("ci-2_b") && !is_name("a.b") && !is_name(""));
    }
}
