//! Compares counter implementations with 64 clients: writes to many rows, atomic adds to one row,
//! and conditional read-modify-write of one row. Prints the rates and their ratios.
//!
//! `cargo run --release --example counters -- http://127.0.0.1:7070`

use skein_client::{Client, Config, Error, Table, json};
use std::time::{Duration, Instant};

const CLIENTS: u64 = 64;
const ROUNDS: usize = 5;
const EACH: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Mode {
    Put,
    Add,
    ReadAndPut,
}

/// Runs one client until the deadline. Returns the number of successful operations.
async fn count(client: Client, table: Table, number: u64, way: Mode, until: Instant) -> Result<u64, Error> {
    let mut done = 0;
    while Instant::now() < until {
        let written = match way {
            Mode::Put => {
                client.put(&table, format!("{number}-{}", done % 1000), json(&done)?).await.map(|_| ())
            }
            Mode::Add => client.add(&table, "sum", 1).await.map(|_| ()),
            Mode::ReadAndPut => {
                let row = client.get(&table, "race").await?;
                let sum = row.json::<u64>()?.unwrap_or(0);
                client.put_if(&table, "race", json(&(sum + 1))?, row.time).await.map(|_| ())
            }
        };
        match written {
            Ok(()) => done += 1,
            Err(Error::Stale { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7070".to_owned());
    let client = Client::connect(Config::new([address])).await?;
    let mut rates = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (way, rates) in [Mode::Put, Mode::Add, Mode::ReadAndPut].into_iter().zip(&mut rates) {
            let until = Instant::now() + EACH;
            let one = |number| tokio::spawn(count(client.clone(), Table::id(0xC0), number, way, until));
            let mut sum = 0;
            for task in (0..CLIENTS).map(one).collect::<Vec<_>>() {
                sum += task.await.unwrap_or(Ok(0))?;
            }
            rates.push(sum as f64 / EACH.as_secs_f64());
        }
    }
    let [puts, adds, races] = rates.map(|mut rates| {
        rates.sort_by(f64::total_cmp);
        rates[ROUNDS / 2]
    });
    println!("puts of spread rows        {puts:8.0}/s");
    println!("additions to one row       {adds:8.0}/s  {:.2} x", adds / puts);
    println!("read and conditional put   {races:8.0}/s  the additions are {:.0} x", adds / races);
    Ok(())
}
