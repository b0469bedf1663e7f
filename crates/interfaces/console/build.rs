//! Generates the list of console files to embed with `include_bytes!`.

use std::io;
use std::path::{Path, PathBuf};

/// The directories to embed, and their paths under `/console/`.
const FOLDERS: [(&str, &str); 2] = [("page", ""), ("vendor", "vendor/")];
/// The file types that a browser needs. Type declarations and backup files are excluded.
const EXTENSIONS: [&str; 5] = ["html", "css", "js", "svg", "txt"];

fn main() -> io::Result<()> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from).ok_or(io::ErrorKind::NotFound);
    let mut files = Vec::new();
    for (folder, prefix) in FOLDERS {
        println!("cargo::rerun-if-changed={folder}");
        collect(Path::new(folder), prefix, &mut files)?;
    }
    files.sort();
    let entry = |(name, path): &(String, PathBuf)| {
        format!("({name:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {path:?}))),\n")
    };
    let entries: String = files.iter().map(entry).collect();
    std::fs::write(variable("OUT_DIR")?.join("files.rs"), format!("&[\n{entries}]"))
}

fn collect(folder: &Path, prefix: &str, files: &mut Vec<(String, PathBuf)>) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let (name, path) = (format!("{prefix}{}", entry.file_name().to_string_lossy()), entry.path());
        if path.is_dir() {
            collect(&path, &format!("{name}/"), files)?;
        } else if path.extension().is_some_and(|it| EXTENSIONS.iter().any(|known| it == *known)) {
            files.push((name, path));
        }
    }
    Ok(())
}
