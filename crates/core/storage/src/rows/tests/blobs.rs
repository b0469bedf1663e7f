//! Rows whose values are in blob files must behave like rows in memory.

use super::*;

const TABLE: TableId = TableId(7);
const VALUE_BYTES: usize = 90 << 10;

/// Writes all rows that `seed` selects, and extends the TTLs of the two preceding rounds.
fn apply_round(rows: &Rows, position: u64, round: usize, seed: u64) {
    let time = time_of(round);
    let values = KEYS.map(|key| Value {
        content_type: ContentType::Other("a/b".into()),
        bytes: [key, &time.0.to_le_bytes(), &[0; VALUE_BYTES]].concat().into(),
    });
    let mut changes = Changes::at(position, Bytes::from(position.to_string()));
    for ((key, value), choice) in KEYS.into_iter().zip(&values).zip(seed.to_le_bytes()) {
        let ttl = (choice & 1 == 1).then(|| Ttl::of_bits(1 << 31 | 60));
        let value = (choice >> 1 & 7 != 0).then_some(value);
        if choice >> 4 & 3 != 0 {
            changes
                .versions
                .push((time, Write { table: TABLE, key, value, info: VersionInfo { ttl, ..info(time) } }));
        }
        if let Some(earlier) =
            round.checked_sub(1 + usize::from(choice >> 6 & 1)).filter(|_| choice >> 7 == 1)
        {
            changes.extensions.push(TtlExtension {
                table: TABLE,
                key: Bytes::from_static(key),
                version: time_of(earlier),
                time,
            });
        }
    }
    changes.horizons.extend(round.checked_sub(4).map(|oldest| (None, time_of(oldest))));
    rows.apply(changes).unwrap();
}

proptest! {
    #![proptest_config(few_cases(8))]

    #[test]
    #[ignore = "takes ten seconds or more; .ci/run includes it"]
    fn history_survives_overwrites_ttl_extensions_replays_and_reclaims(seeds in any::<[u64; 12]>()) {
        let dir = tempfile::tempdir().unwrap();
        let (mut disk, memory, mut position) = (on_disk(dir.path()), in_memory(), 0);
        let mut had_blobs = false;
        for (round, seed) in seeds.into_iter().enumerate() {
            let replayed = if seed >> 56 & 3 == 0 { round.saturating_sub(2) } else { round };
            for (round, seed) in seeds.iter().enumerate().take(round + 1).skip(replayed) {
                position += 1;
                [&disk, &memory].into_iter().for_each(|rows| apply_round(rows, position, round, *seed));
            }
            match seed >> 62 {
                0 => {}
                1 => reclaim(&disk),
                _ => {
                    disk.checkpoint().unwrap();
                    drop(disk);
                    disk = on_disk(dir.path());
                }
            }
            had_blobs |= disk.stats().blob_bytes != 0;
            for (key, at) in (round.saturating_sub(4)..=round).flat_map(|at| KEYS.map(|key| (key, time_of(at)))) {
                prop_assert!(disk.read(TABLE, key, at).unwrap() == memory.read(TABLE, key, at).unwrap(), "{key:?} at {at}");
            }
        }
        prop_assume!(had_blobs);
        prop_assert_eq!(disk.verify().unwrap().damaged, []);
    }
}

#[test]
fn overwritten_values_are_stored_once_and_freed_with_their_history() {
    const PLAIN_WRITES: u64 = u64::from_le_bytes([0b01_0010; 8]);
    let dir = tempfile::tempdir().unwrap();
    let rows = on_disk(dir.path());
    let files = || std::fs::read_dir(dir.path().join("blobs")).unwrap().count();
    for round in 0..8 {
        apply_round(&rows, round as u64 + 1, round, PLAIN_WRITES);
        rows.checkpoint().unwrap();
    }
    assert_eq!(files(), 8);
    reclaim(&rows);
    assert_eq!(files(), 5);
    assert_eq!(rows.history(TABLE).kept.unwrap() as usize / VALUE_BYTES, 4 * KEYS.len());
}
