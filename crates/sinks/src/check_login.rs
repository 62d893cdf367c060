//! Lets the concurrent fitness checks of one URL share a new login.
//!
//! A node starts dozens of checks together, with one timeout. A login takes several round trips, so one login after
//! another would time out on a healthy database, and simultaneous logins could fill it.

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use tenure_document::flow::Reason;

type Login<T> = BoxFuture<'static, Result<T, Reason>>;

/// The login that checks are currently waiting for. Neither it nor its result outlives those checks.
pub(crate) struct CheckLogin<T>(Mutex<Option<WeakShared<Login<T>>>>);

impl<T: Clone> CheckLogin<T> {
    pub(crate) fn new() -> CheckLogin<T> {
        CheckLogin(Mutex::new(None))
    }

    /// Returns the login that is in progress, or `login` if there is none.
    pub(crate) fn join_or(&self, login: Login<T>) -> Shared<Login<T>> {
        let mut current = self.0.lock();
        let shared = current.as_ref().and_then(WeakShared::upgrade).unwrap_or_else(|| login.shared());
        *current = shared.downgrade();
        shared
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[test]
    fn concurrent_health_checks_share_one_login() {
        let login = CheckLogin::<u32>::new();
        let check = |number: u32| login.join_or(Box::pin(ready(Ok(number))));
        let (cancelled, second, third) = (check(1), check(2), check(3));
        drop(cancelled);
        assert_eq!([second, third].map(|it| it.now_or_never().unwrap().unwrap()), [1, 1]);
        assert_eq!(check(4).now_or_never().unwrap().unwrap(), 4);
    }
}
