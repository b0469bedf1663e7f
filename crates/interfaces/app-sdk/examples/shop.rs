//! An example shop app. To build `shop.wasm`:
//!
//! ```sh
//! cargo build --release -p skein-app-sdk --example shop --target wasm32-unknown-unknown
//! ```

use serde::{Deserialize, Serialize};
use skein_app_sdk::{Bytes, Db, Emit, Filter, IndexValue, Query, Refused, Scan, refuse};

#[derive(Deserialize, Serialize)]
struct Want {
    sku: String,
    n: u32,
}

#[derive(Serialize)]
struct Left {
    left: u32,
}

fn order(want: Want, db: &mut Db) -> Result<Left, Refused> {
    let left: u32 = db.get("stock", &want.sku)?.unwrap_or(0);
    let left = left.checked_sub(want.n).ok_or_else(|| refuse(409, "too few left"))?;
    db.put("stock", &want.sku, &left)?;
    let id = db.id("orders")?;
    db.create("orders", id, &want)?;
    Ok(Left { left })
}

/// Stores a product image for a day, and has another handler shrink it.
fn picture(picture: Bytes, db: &mut Db) -> Result<(), Refused> {
    let sku = db.key().expect("the call has a key").to_vec();
    db.put_expiring("pictures", &sku, &picture, "1d")?;
    db.emit_with("pictured", &(), Emit { key: Some(&sku), ..Emit::default() })
}

fn count(_tick: Bytes, db: &mut Db) -> Result<(), Refused> {
    let rows = db.scan::<u64>("stock", Scan { allow_phantoms: true, ..Scan::default() })?;
    db.log(format_args!("{} articles", rows.len()));
    db.put("counts", db.time().to_string(), &rows.iter().map(|row| row.value).sum::<u64>())
}

/// Gives the discount code to registered customers.
fn discount((): (), db: &mut Db) -> Result<String, Refused> {
    let user = db.caller().ok_or_else(|| refuse(401, "log in first"))?.to_owned();
    let query = Query { filter: Filter::Is(IndexValue::Text(&user)), ..Query::default() };
    if db.query::<Bytes>("customers", "user", query)?.is_empty() {
        return Err(refuse(403, "the discount is for customers"));
    }
    db.secret("DISCOUNT_CODE")
}

skein_app_sdk::app! { order, picture, count, discount; table = "stock", on = { "count": "every 1h" } }
