//! `skein cert`: creates a CA for a cell and a certificate for each peer, for users without a CA of
//! their own.

use skein_cli::args::{CertArgs, CertVerb};
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_model::HostId;
use skein_transport::cert::{Pem, make_ca, make_peer};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// File name of the CA's certificate and key, without extension.
pub const CA: &str = "ca";
/// The maximum size of a PEM file, in bytes.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Runs `skein cert`.
pub fn run(args: &CertArgs) -> Result<Exit, CliError> {
    match &args.verb {
        CertVerb::Ca { dir } => ca(dir),
        CertVerb::Peer { host, ca, out, name } => peer(*host, ca, out.as_deref().unwrap_or(ca), name),
    }
    .map(|said| {
        output::out(said);
        Exit::Done
    })
}

fn ca(dir: &Path) -> Result<String, CliError> {
    let what = "cannot create a CA";
    let (certificate, key) = files(dir, CA);
    // Never overwrite an existing CA, because that would invalidate the certificates of all peers.
    refuse_to_replace(what, &[&certificate, &key])?;
    let pem = make_ca().map_err(|e| CliError::new(Exit::Failed, what).because_of(&e))?;
    keep(what, dir, CA, &pem)?;
    Ok(format!(
        "created {} and {}\nEvery peer needs the first file. The second signs certificates: keep it \
         on this machine.\nnext:  skein cert peer HOST --ca {}",
        certificate.display(),
        key.display(),
        dir.display()
    ))
}

fn peer(host: HostId, ca_dir: &Path, out: &Path, names: &[String]) -> Result<String, CliError> {
    let what = format!("cannot create a certificate for {host}");
    let (ca_certificate, ca_key) = files(ca_dir, CA);
    let name = format!("peer-{:016x}", host.0);
    let (certificate, key) = files(out, &name);
    refuse_to_replace(&what, &[&certificate, &key])?;
    let read = |path: &Path| {
        read_pem(path).map_err(|e| {
            CliError::new(Exit::Config, &what)
                .because(format!("cannot read {}", path.display()))
                .because_of(&e)
                .next(format!("create a CA with `skein cert ca {}`", ca_dir.display()))
        })
    };
    let ca = Pem { certificate: read(&ca_certificate)?, key: read(&ca_key)? };
    let pem = make_peer(&ca, host, names).map_err(|e| CliError::new(Exit::Config, &what).because_of(&e))?;
    keep(&what, out, &name, &pem)?;
    Ok(format!(
        "created {certificate} and {key}\nnext:  skein serve --peer-tls-ca {ca} --peer-tls-cert \
         {certificate} --peer-tls-key {key} …",
        certificate = certificate.display(),
        key = key.display(),
        ca = ca_certificate.display(),
    ))
}

/// Paths of a certificate and its key.
pub fn files(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")))
}

pub fn refuse_to_replace(what: &str, paths: &[&Path]) -> Result<(), CliError> {
    match paths.iter().find(|path| path.exists()) {
        None => Ok(()),
        Some(path) => Err(CliError::new(Exit::Config, what)
            .because(format!("{} already exists, and is never overwritten", path.display()))
            .next("choose another directory, or move the file away")),
    }
}

/// Reads a PEM file of at most 1 MiB.
pub fn read_pem(path: &Path) -> io::Result<String> {
    skein_files::read_text_from(fs::File::open(path)?, PEM_BYTES_MAX)
}

/// Writes the certificate and its key. Only the owner can read the key.
fn keep(what: &str, dir: &Path, name: &str, pem: &Pem) -> Result<(), CliError> {
    let (certificate, key) = files(dir, name);
    keep_pem(what, &key, &pem.key, 0o600)?;
    keep_pem(what, &certificate, &pem.certificate, 0o644)
}

/// Like [`keep_pem`], but replaces any file left by an interrupted run.
pub fn replace_pem(what: &str, path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    // If the file cannot be removed, creating it will fail with a suitable error.
    let _ = fs::remove_file(path);
    keep_pem(what, path, text, mode)
}

/// Creates a file with the given mode, creating its directory if necessary.
pub fn keep_pem(what: &str, path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let dir = path.parent().unwrap_or(Path::new(""));
    fs::create_dir_all(dir).map_err(|e| {
        CliError::new(Exit::Failed, what).because(format!("cannot create {}", dir.display())).because_of(&e)
    })?;
    skein_files::create(path, mode, text.as_bytes()).map_err(|e| {
        CliError::new(Exit::Failed, what).because(format!("cannot write {}", path.display())).because_of(&e)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_transport::Tls;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_ca_and_its_peers_fit_together_and_keys_are_for_their_owner_only() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("tls");
        ca(&dir).unwrap();
        let said = peer(HostId(0xF), &dir, &dir, &["db1.example".to_owned()]).unwrap();
        assert!(said.contains("--peer-tls-cert"), "{said}");
        let read = |name: &str| read_pem(&dir.join(name)).unwrap();
        Tls::from_pem(
            &read("ca.pem"),
            &read("peer-000000000000000f.pem"),
            &read("peer-000000000000000f.key"),
        )
        .unwrap();
        for key in ["ca.key", "peer-000000000000000f.key"] {
            assert_eq!(fs::metadata(dir.join(key)).unwrap().permissions().mode() & 0o777, 0o600, "{key}");
        }
    }

    #[test]
    fn nothing_is_replaced_and_a_missing_ca_is_named() {
        let root = tempfile::tempdir().unwrap();
        let missing = peer(HostId(1), root.path(), root.path(), &[]).unwrap_err().render();
        assert!(missing.contains("ca.pem") && missing.contains("skein cert ca"), "{missing}");
        ca(root.path()).unwrap();
        let before = read_pem(&root.path().join("ca.pem")).unwrap();
        let again = ca(root.path()).unwrap_err().render();
        assert!(again.contains("already exists"), "{again}");
        assert_eq!(read_pem(&root.path().join("ca.pem")).unwrap(), before);
        peer(HostId(1), root.path(), root.path(), &[]).unwrap();
        assert!(peer(HostId(1), root.path(), root.path(), &[]).is_err());
    }
}
