//! Command-line tests. Tests that need a cell or a browser are in `crates/skein`, and rely on this
//! test target to make Cargo build the binary.

#[test]
fn the_help_names_both_tools() {
    let help = std::process::Command::new(env!("CARGO_BIN_EXE_skein-tools")).arg("--help").output().unwrap();
    let text = String::from_utf8_lossy(&help.stdout);
    assert!(help.status.success() && text.contains("  bench ") && text.contains("  gossip-lab "), "{text}");
}
