//! Indexes with casts.

use std::ops::{Bound, RangeBounds};

use chrono::{DateTime, FixedOffset, Utc};
use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{App, Code, Index, NodeErrorKind, Result, Store, Table};
use hearthdb_testkit::seed;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backends::{assert_fails, remote};
use crate::{empty_app, start};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Payment {
    paid_at: DateTime<FixedOffset>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_settled: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    risk: Option<f64>,
    payer: Option<Payer>,
    amount: Decimal,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Payer {
    #[serde(flatten)]
    contact: Contact,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Contact {
    email: String,
}

const PAYMENTS: Table<Payment, u64> = Table::new("payments/");
const JSON: Table<Value, u64> = Table::new("payments/");
const BY_TIME: Index<Payment, u64, DateTime<Utc>> = PAYMENTS.index(&["paidAt::time"]);
const BY_AMOUNT: Index<Payment, u64, (Decimal, Option<f64>)> =
    PAYMENTS.index(&["amount::number", "risk::number"]);
const BY_RISK: Index<Payment, u64, (f64, bool)> = PAYMENTS.index(&["risk::number", "isSettled"]);
const BY_EMAIL: Index<Payment, u64, String> = PAYMENTS.unique(&["payer.email::lower"]);

fn app() -> App {
    empty_app().index(BY_TIME).index(BY_AMOUNT).index(BY_RISK).index(BY_EMAIL)
}

/// Returns a row in the notations of several programs, with many equal values.
fn random_row(rng: &mut StdRng) -> Value {
    let time = ["01T00:00:00", "01T01:00:00", "02T00:00:00"].choose(rng).unwrap();
    let fraction = ["", ".000", ".25", ".250", ".250100"].choose(rng).unwrap();
    let offset = ["Z", "+00:00", "+01:00", "-23:00"].choose(rng).unwrap();
    let amounts =
        [json!("9.5"), json!("9.50"), json!(9.5), json!(10), json!("-0.01"), json!("0.0")];
    let mut row = json!({
        "paidAt": format!("2027-01-{time}{fraction}{offset}"),
        "isSettled": rng.random_bool(0.7),
        "risk": ([None, Some(-0.0), Some(0.0), Some(1e-7), Some(0.5), Some(1e21)].choose(rng)),
        "amount": amounts.choose(rng),
    });
    if rng.random_bool(0.6) {
        let name = ["ann", "Ann", "ANNA", "bob", "Éve", "éve", "_"].choose(rng).unwrap();
        row["payer"] = json!({"email": format!("{name}{}", rng.random_range(0..2))});
    }
    row
}

fn random_payment(rng: &mut StdRng) -> Payment {
    serde_json::from_value(random_row(rng)).unwrap()
}

async fn random_write(store: &Store, rng: &mut StdRng) -> Result<()> {
    let name = rng.random_range(0..16_u64);
    let payment = random_payment(rng);
    let result = match rng.random_range(0..8) {
        0 => store.delete(PAYMENTS.key(name)).await.map(drop),
        1..4 => store.put(JSON.key(name), &random_row(rng)).await.map(drop),
        4..6 => store.put(PAYMENTS.key(name), &payment).await.map(drop),
        _ => {
            let change = |old: Option<Payment>| {
                let paid_at = old.map_or(payment.paid_at, |old| old.paid_at);
                Ok(Payment { paid_at, ..payment.clone() })
            };
            store.update(PAYMENTS.key(name), change).await.map(drop)
        }
    };
    match result {
        Err(error) if error.is_duplicate(BY_EMAIL) => Ok(()),
        Err(error) if error.to_string().contains(r#"needs the field "isSettled""#) => {
            assert!(payment.risk.is_some() && !payment.is_settled, "{payment:?}");
            Ok(())
        }
        result => result,
    }
}

fn email(payment: &Payment) -> Option<String> {
    Some(payment.payer.as_ref()?.contact.email.to_lowercase())
}

async fn check_queries(store: &Store, rng: &mut StdRng) -> Result<()> {
    let rows = store.list(PAYMENTS).await?;
    let samples = [random_payment(rng), random_payment(rng)];
    macro_rules! check {
        ($index:expr, $value:expr $(, $with_none:expr)?) => {{
            let scan = rows.iter().filter_map(|row| Some(($value(&row.value)?, row.name)));
            let mut scan = Vec::from_iter(scan);
            scan.sort_by(|a, b| a.partial_cmp(b).unwrap());
            let [start, end] = samples.each_ref().map(|sample| match $value(sample) {
                Some(value) if rng.random_bool(0.5) => Bound::Included(value),
                Some(value) => Bound::Excluded(value),
                None => Bound::Unbounded,
            });
            let equal = $value(&samples[0]).map_or(Bound::Unbounded, Bound::Included);
            for range in
                [(start, end), (equal.clone(), equal), (Bound::Unbounded, Bound::Unbounded)]
            {
                $(if let Bound::Included(end) | Bound::Excluded(end) = range.1
                    && let Some(none) = $with_none(end)
                    && range.contains(&none)
                    && range.0 != Bound::Included(none)
                {
                    let refused = store.list($index).range(range).count().await;
                    assert_fails(refused, Code::InvalidParameter, "is None");
                    continue;
                })?
                let selected = scan.iter().filter(|(value, _)| range.contains(value));
                let expected = Vec::from_iter(selected.map(|(_, name)| *name));
                let actual = store.list($index).range(range.clone()).names().await?;
                assert_eq!(actual, expected, "{} {range:?} {rows:?}", $index);
            }
        }};
    }
    check!(BY_TIME, |row: &Payment| Some(row.paid_at.to_utc()));
    let with_none = |(amount, risk): (Decimal, Option<f64>)| risk.map(|_| (amount, None));
    check!(BY_AMOUNT, |row: &Payment| Some((row.amount, row.risk)), with_none);
    check!(BY_RISK, |row: &Payment| Some((row.risk?, row.is_settled)));
    check!(BY_EMAIL, email);

    let emails = Vec::from_iter(rows.iter().filter_map(|row| email(&row.value)));
    let anns = emails.iter().filter(|email| email.starts_with("ann")).count();
    assert_eq!(store.list(BY_EMAIL.starts_with("aNN")).count().await?, anns as u64);
    let bobs = emails.iter().filter(|email| *email == "bob0").count();
    assert!(bobs <= 1 && store.list(BY_EMAIL.equal("BOB0")).count().await? == bobs as u64);
    Ok(())
}

#[tokio::test]
async fn every_query_equals_a_scan() -> Result<()> {
    let cluster = start(1, app, &[]).await;
    let stores = [cluster.store(0), remote(&cluster, 0)];
    let mut rng = seed::rng(0);
    for round in 0..40 {
        for _ in 0..5 {
            random_write(&stores[0], &mut rng).await?;
        }
        check_queries(&stores[round % 2], &mut rng).await?;
    }
    Ok(())
}

#[tokio::test]
async fn lower_ignores_the_case_of_every_letter() -> Result<()> {
    const USERS: Table<Contact, u64> = Table::new("users/");
    const BY_NAME: Index<Contact, u64, String> = USERS.unique(&["email::lower"]);
    let user = |name: &str| Contact { email: name.to_owned() };
    let cluster = start(1, || empty_app().index(BY_NAME), &[]).await;
    for store in [cluster.store(0), remote(&cluster, 0)] {
        for (id, names) in (1..).zip([["emile", "Emile"], ["émile", "Émile"], ["ИВАН", "иван"]])
        {
            store.put(USERS.key(id), &user(names[0])).await?;
            assert!(
                store
                    .put(USERS.key(9), &user(names[1]))
                    .await
                    .is_err_and(|it| it.is_duplicate(BY_NAME))
            );
            assert_eq!(store.list(BY_NAME.equal(names[1])).names().await?, [id]);
        }
        assert_eq!(store.list(BY_NAME.starts_with("é")).range("ÉM"..).count().await?, 1);
        assert_eq!(store.list(BY_NAME).after(("ÉMILE", 2)).names().await?, [3]);
        let with_own_write = store.transact(async |tx| -> Result<_> {
            tx.put(USERS.key(4), &user("Ölof"));
            let streamed: Vec<_> = tx.list(BY_NAME).range("É"..).stream().try_collect().await?;
            let count = tx.list(BY_NAME.equal("öLOF")).count().await?;
            Ok((Vec::from_iter(streamed.iter().map(|entry| entry.name)), count))
        });
        assert_eq!(with_own_write.await?, (vec![2, 4, 3], 1));
        assert_eq!(store.list(BY_NAME).range("É"..).delete().await?, 3);
    }
    Ok(())
}

#[tokio::test]
async fn an_index_must_have_its_cast() {
    const AS_TEXT: Index<Payment, u64, DateTime<Utc>> = Table::new("as-text/").index(&["paidAt"]);
    let error = Cluster::start(1, || app().index(AS_TEXT)).await.unwrap_err();
    assert_eq!(error.kind(), NodeErrorKind::Application);
    assert!(format!("{error:#}").contains(r#"Write "paidAt::time""#), "{error:#}");
}
