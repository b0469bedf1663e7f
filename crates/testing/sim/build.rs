//! Links `skein-sim` with a `getrandom` that returns the same numbers in every process: see
//! `src/getrandom.c`.

fn main() {
    println!("cargo:rerun-if-changed=src/getrandom.c");
    // On systems other than Linux the simulator works, but two processes with the same seed may
    // differ.
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        for object in cc::Build::new().file("src/getrandom.c").compile_intermediates() {
            println!("cargo:rustc-link-arg-bin=skein-sim={}", object.display());
        }
    }
}
