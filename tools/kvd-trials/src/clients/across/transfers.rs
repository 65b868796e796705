//! The bank test: transfers amounts between accounts in different partitions, using every kind of atomic request. The
//! total must stay constant, whether or not a transfer succeeds.

use kvd_client::{Condition, Error, ExportOptions, Mode, Txn, blocking};
use rand::RngExt;
use serde_json::Value;

use super::session::{PAUSE, Session};
use crate::clients::RoundContext;
use crate::systems::Failure;
use crate::systems::resp::Script;

const PREFIX: &str = "a/";

const ACCOUNTS_OF_PARTITION: usize = 2;

/// The initial balance of each account. Balances may become negative.
const BALANCE: i64 = 1_000;

/// Every Nth read of all accounts uses an export.
const SUMS_FOR_AN_EXPORT: u64 = 10;

const TRANSFER: Script = Script {
    text: "local from, to = redis.call('get', KEYS[1]), redis.call('get', KEYS[2]) \
           redis.call('set', KEYS[1], from - ARGV[1]) redis.call('set', KEYS[2], to + ARGV[1]) return 1",
    sha1: "114bf4ede3e07e0e6a6eeb16696c57ca14136c55",
};

/// Two accounts and the amount to add to each.
type Transfer = [(String, i64); 2];

/// A method of performing a transfer. It returns false if it conflicted with another transfer.
type Way = fn(&mut Session, &Transfer) -> Result<bool, Failure>;

const WAYS: [Way; 6] = [by_increments, by_etags, by_open_transaction, by_multi, by_watch, by_script];

fn accounts(context: &RoundContext) -> Vec<String> {
    super::keys(context, PREFIX, ACCOUNTS_OF_PARTITION * context.active.len())
}

/// Sets each account to its initial balance.
pub(crate) fn open(context: &RoundContext) -> Result<(), String> {
    let open = |session: &mut Session| session.set_many(&accounts(context), &BALANCE.to_string()).map(drop);
    Session::retry(context, "open the accounts", open)
}

/// Transfers until the run is over. Returns how many transfers were acknowledged.
pub(super) fn transfer(context: &RoundContext, id: u32) -> u64 {
    let accounts = accounts(context);
    let partitions = context.active.len();
    Session::repeat(context, id, PAUSE, |session, _| {
        let from = session.random.random_range(0..accounts.len());
        let to = (from + session.random.random_range(1..partitions)) % accounts.len();
        let amount = session.random.random_range(1..BALANCE);
        let way = WAYS[session.random.random_range(0..WAYS.len())];
        way(session, &[(accounts[from].clone(), -amount), (accounts[to].clone(), amount)])
    })
}

/// Parses a balance. A missing account counts as 0, which makes the total wrong.
fn balance(value: Option<impl AsRef<[u8]>>) -> i64 {
    value.map_or(0, |value| String::from_utf8_lossy(value.as_ref()).parse().expect("only transfers write there"))
}

fn by_increments(session: &mut Session, transfer: &Transfer) -> Result<bool, Failure> {
    session.rest.transaction(&transfer.iter().fold(Txn::new(), |txn, (account, by)| txn.increment(account, *by)))?;
    Ok(true)
}

fn by_etags(session: &mut Session, transfer: &Transfer) -> Result<bool, Failure> {
    let mut txn = Txn::new();
    // Read the accounts separately, so that only the ETag checks make the reads consistent.
    for (account, by) in transfer {
        let found = session.rest.get(account)?;
        let tag = found.as_ref().map(|found| found.meta.etag.expect("it is committed"));
        let condition = tag.map_or(Condition::Absent, |tag| Condition::AnyOf(vec![tag]));
        txn = txn.check(account, condition).set(account, (balance(found.map(|found| found.bytes)) + by).to_string());
    }
    unless("precondition-failed", session.rest.transaction(&txn))
}

fn by_open_transaction(session: &mut Session, transfer: &Transfer) -> Result<bool, Failure> {
    let add = |tx: &blocking::Tx, (account, by): &(String, i64)| {
        tx.set(account, (balance(tx.get(account)?.map(|found| found.bytes)) + by).to_string()).map(drop)
    };
    let tx = session.rest.begin(Mode::ReadWrite)?;
    // If a failure leaves the transaction open, the server discards it.
    unless("conflict", transfer.iter().try_for_each(|part| add(&tx, part)).and_then(|()| tx.commit()))
}

/// Maps success to `true` and an error with this code to `false`.
fn unless<T>(code: &str, outcome: Result<T, Error>) -> Result<bool, Failure> {
    match outcome {
        Ok(_) => Ok(true),
        Err(error) if error.code() == Some(code) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn by_multi(session: &mut Session, [(from, _), (to, amount)]: &Transfer) -> Result<bool, Failure> {
    let amount = amount.to_string();
    session.resp.exec(vec![vec!["DECRBY", from, &amount], vec!["INCRBY", to, &amount]])
}

fn by_watch(session: &mut Session, [(from, _), (to, amount)]: &Transfer) -> Result<bool, Failure> {
    session.resp.command(vec!["WATCH", from, to])?;
    let found = session.resp.get_many(&[from.clone(), to.clone()])?;
    let debited = balance(found[0].as_ref()) - amount;
    let credited = balance(found[1].as_ref()) + amount;
    session.resp.exec(vec![vec!["SET", from, &debited.to_string()], vec!["SET", to, &credited.to_string()]])
}

fn by_script(session: &mut Session, [(from, _), (to, amount)]: &Transfer) -> Result<bool, Failure> {
    session.resp.eval(&TRANSFER, &[from, to], &[&amount.to_string()]).map(|_| true)
}

/// Reads all accounts until the run is over. Returns how many sums were checked.
pub(super) fn audit(context: &RoundContext, id: u32, exports: bool) -> Result<u64, String> {
    let accounts = accounts(context);
    let mut checked = Ok(());
    let sums = Session::repeat(context, id, PAUSE, |session, turn| {
        let (request, values) = if exports && turn % SUMS_FOR_AN_EXPORT == 0 {
            ("an export", export(context, session)?)
        } else {
            session.get_many(&accounts)?
        };
        checked = checked.clone().and(check_sum(request, &values, accounts.len()));
        Ok(true)
    });
    checked.map(|()| sums)
}

fn export(context: &RoundContext, session: &Session) -> Result<Vec<Option<String>>, Failure> {
    let options = ExportOptions { prefix: format!("{}{PREFIX}", context.prefix).into(), ..ExportOptions::default() };
    let file = session.rest.export(options)?.collect::<Result<Vec<_>, _>>()?.concat();
    let lines = serde_json::Deserializer::from_slice(&file).into_iter().collect::<Result<Vec<Value>, _>>();
    match lines.as_deref() {
        Ok([_, items @ .., last]) if last["end"] == true => {
            Ok(items.iter().map(|item| item["value"].as_str().map(str::to_owned)).collect())
        }
        _ => Err(Failure::Refused(format!("an export is truncated: {}", String::from_utf8_lossy(&file)))),
    }
}

/// Checks the total after the faults are repaired.
pub(super) fn check(context: &RoundContext) -> Result<(), String> {
    let accounts = accounts(context);
    let (_, values) = Session::retry(context, "read the accounts", |session| session.get_many(&accounts))?;
    check_sum("the last read", &values, accounts.len())
}

fn check_sum(request: &str, values: &[Option<String>], accounts: usize) -> Result<(), String> {
    let sum = values.iter().map(|value| balance(value.as_ref())).sum::<i64>();
    let expected = BALANCE * accounts as i64;
    if sum == expected && values.iter().flatten().count() == accounts {
        return Ok(());
    }
    Err(format!("{request} found {sum} instead of {expected} in {accounts} accounts: {values:?}"))
}
