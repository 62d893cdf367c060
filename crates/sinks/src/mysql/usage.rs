//! The table `tenure_usage` in MySQL. See [`crate::usage_log`].

use tenure_connector::sink::{archive::DailyUsage, nonce_rng};
use tracing::debug;

use super::{
    error::{NO_SUCH_TABLE, SqlError},
    pool::Pool,
    session::Session,
    sql::literal,
    table::ensure,
};
use crate::usage_log::{MALFORMED, SELECT_UNFOLDED, UPKEEP_TIMEOUT, Upkeep, folded, sum};

const COLUMNS: &str = "id bigint NOT NULL PRIMARY KEY, day varbinary(10) NOT NULL, counts longblob NOT NULL";
/// Statements that change nothing, and fail if the user lacks a privilege.
const PROBES: [&str; 2] =
    ["INSERT INTO tenure_usage SELECT * FROM tenure_usage WHERE false", "DELETE FROM tenure_usage WHERE false"];

/// Returns the statement that adds a row.
pub(super) fn insert(day: &str, counts: &str) -> String {
    let (id, day, counts) = (nonce_rng().next_u64().cast_signed(), literal(day), literal(counts));
    format!("INSERT INTO tenure_usage (id, day, counts) VALUES ({id}, {day}, {counts})")
}

/// Creates the table if it is missing, and notes whether it can be used.
pub(super) async fn check(pool: &Pool) -> Result<(), SqlError> {
    ensure(pool, "tenure_usage", COLUMNS).await?;
    pool.run(&PROBES.map(str::to_owned)).await?;
    pool.usage.set_available(true);
    Ok(())
}

/// Does the work that is due after a writer's commit. A failure only delays that work.
pub(super) async fn after_commit(pool: &Pool) {
    let work = match pool.usage.committed(pool.world.now()) {
        None => return,
        Some(Upkeep::Check) => pool.world.timeout(UPKEEP_TIMEOUT, Box::pin(check(pool))).await,
        Some(Upkeep::Fold) => {
            let work = async {
                let mut session = pool.take().await?;
                fold(&mut session).await?;
                pool.put(session);
                Ok(())
            };
            pool.world.timeout(UPKEEP_TIMEOUT, Box::pin(work)).await
        }
    };
    if let Some(Err(error)) = work {
        debug!(sink = %pool.address, error = %error.message, "cannot maintain tenure_usage; retrying later");
    }
}

/// Replaces the rows of each day with one row, unless another node has just replaced one of them.
async fn fold(session: &mut Session) -> Result<(), SqlError> {
    let rows = session.run(&[SELECT_UNFOLDED.to_owned()]).await?.pop().unwrap_or_default().rows;
    let Some(usage) = sum(&rows).filter(|_| !rows.is_empty()) else { return Ok(()) };
    let ids = Vec::from_iter(rows.iter().filter_map(|row| Some(row.integer(2)?.to_string()))).join(",");
    // A scan of the table would lock the gaps between its rows, and thereby block other transactions.
    let delete = format!("DELETE u FROM tenure_usage u FORCE INDEX (PRIMARY) WHERE id IN ({ids})");
    let deleted = session.run(&["BEGIN".to_owned(), delete]).await?[1].affected;
    let statements = match deleted == rows.len() as u64 {
        true => folded(&usage).map(|(day, counts)| insert(day, &counts)).chain(["COMMIT".to_owned()]).collect(),
        false => vec!["ROLLBACK".to_owned()],
    };
    session.run(&statements).await.map(drop)
}

pub(super) async fn read(pool: &Pool, from: &str, to: &str) -> Result<DailyUsage, SqlError> {
    let query = format!("SELECT day, counts FROM tenure_usage WHERE day BETWEEN {} AND {}", literal(from), literal(to));
    match pool.query(query).await {
        Ok(rows) => sum(&rows).ok_or_else(|| SqlError::refused(MALFORMED)),
        Err(error) if error.code == NO_SUCH_TABLE => {
            Err(error.within("no usage has been counted; see docs/sinks/mysql.md for the required privileges"))
        }
        Err(error) => Err(error.within("cannot read tenure_usage")),
    }
}
