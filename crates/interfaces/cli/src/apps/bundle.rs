//! Bundles an app's TypeScript and imports into one module, by running the project's own esbuild.

use super::{harmless, read};
use crate::error::{CliError, Exit};
use crate::output;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, io, process};

const ESBUILD_FLAGS: &[&str] = &[
    "--bundle",
    "--format=esm",
    // A target before ES2017 would rewrite `async` functions, turning workflows into transactions.
    "--target=es2022",
    // Select the builds of packages that need neither Node nor a DOM.
    "--platform=browser",
    "--conditions=worker,module",
    "--external:skein:crypto",
    "--sourcemap=inline",
    "--sources-content=false",
    "--log-level=warning",
    "--color=false",
];

/// A failed build does not list its sources, so it is retried at this interval.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the code to deploy: a bundle if the file needs one, and otherwise the file's content.
pub(super) fn load(file: &Path) -> Result<Vec<u8>, CliError> {
    let mut code = read(file)?;
    if matches!(file.extension().and_then(OsStr::to_str), Some("js" | "mjs")) {
        let text = skein_files::read_text_from(&code[..], u64::MAX);
        code = text.map_err(|error| failure(file).because_of(&error))?.into_bytes();
    }
    if !needs_bundling(file, &code) {
        return Ok(code);
    }
    let build = esbuild(file, &[])?;
    if !build.messages.is_empty() {
        output::err(harmless(&build.messages, ""));
    }
    Ok(build.code)
}

fn needs_bundling(file: &Path, code: &[u8]) -> bool {
    match file.extension().and_then(OsStr::to_str) {
        Some("ts" | "mts" | "tsx" | "jsx") => true,
        Some("js" | "mjs") => has_imports(code),
        _ => false,
    }
}

/// Whether JavaScript imports a module that is not built in.
///
/// This lexer does not recognise regular expressions or nested templates, so a quote within one can
/// hide a later import. The worker then reports that it cannot load the module.
fn has_imports(mut code: &[u8]) -> bool {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_$.".contains(byte);
    let mut previous: [&[u8]; 2] = [b"", b""];
    loop {
        code = code.trim_ascii_start();
        let length = match code {
            [] => return false,
            [b'/', b'/', ..] => code.iter().position(|it| *it == b'\n'),
            [b'/', b'*', rest @ ..] => rest.windows(2).position(|it| it == b"*/").map(|at| at + 4),
            [quote @ (b'"' | b'\'' | b'`'), rest @ ..] => {
                let mut is_escaped = false;
                let end = rest.iter().position(|byte| {
                    let is_end = !is_escaped && (byte == quote || (*byte == b'\n' && *quote != b'`'));
                    is_escaped = !is_escaped && *byte == b'\\';
                    is_end
                });
                let is_import = matches!(previous, [_, b"import" | b"from"] | [b"import" | b"require", b"("]);
                if is_import && end.is_some_and(|end| rest[end] == *quote && &rest[..end] != b"skein:crypto")
                {
                    return true;
                }
                end.map(|end| end + 2)
            }
            _ => code.iter().position(|it| !is_word(it)).map(|at| at.max(1)),
        };
        let (token, rest) = code.split_at(length.unwrap_or(code.len()));
        if !matches!(token, [b'/', b'/' | b'*', ..]) {
            previous = [previous[1], token];
        }
        code = rest;
    }
}

struct Build {
    /// The directory to which the paths in esbuild's output are relative.
    project: PathBuf,
    code: Vec<u8>,
    messages: String,
}

fn failure(file: &Path) -> CliError {
    CliError::new(Exit::Failed, format!("cannot bundle {}", file.display()))
}

/// Runs esbuild in the project's directory, so that the bundle depends neither on the current
/// directory nor on the project's location.
fn esbuild(file: &Path, flags: &[String]) -> Result<Build, CliError> {
    const LOCAL_ESBUILD: &str = "node_modules/.bin/esbuild";
    let entry = fs::canonicalize(file).map_err(|error| failure(file).because_of(&error))?;
    let folder = entry.parent().unwrap_or(&entry);
    let nearest = |name: &str| folder.ancestors().find(|it| it.join(name).exists());
    let project = nearest("package.json").unwrap_or(folder).to_owned();
    let program = nearest(LOCAL_ESBUILD).map_or_else(|| "esbuild".into(), |it| it.join(LOCAL_ESBUILD));
    let output =
        Command::new(&program).current_dir(&project).arg(&entry).args(ESBUILD_FLAGS).args(flags).output();
    let output = output.map_err(|error| {
        let cause = match error.kind() {
            io::ErrorKind::NotFound => {
                "TypeScript and imports require esbuild, which is not in node_modules/.bin or PATH".to_owned()
            }
            _ => format!("cannot run {}: {error}", program.display()),
        };
        failure(file)
            .because(cause)
            .next(format!("run `npm install --save-dev esbuild` in {}", project.display()))
    })?;
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    if !output.status.success() {
        // esbuild's Node launcher appends its own stack trace to the diagnostics.
        let diagnostics = messages.split("\nnode:").next().unwrap_or_default();
        return Err(failure(file).because(format!("esbuild failed ({})\n{diagnostics}", output.status)));
    }
    Ok(Build { project, code: output.stdout, messages })
}

/// Lists the file and everything that it imports. The source map would not suffice, because it
/// omits files that contain only re-exports.
fn sources(file: &Path) -> Result<Vec<PathBuf>, CliError> {
    let mut sources = vec![file.to_owned()];
    if !needs_bundling(file, &read(file)?) {
        return Ok(sources);
    }
    // esbuild lists its inputs only when it writes to files.
    let nanos = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    let folder = env::temp_dir().join(format!("skein-bundle-{}-{nanos}", process::id()));
    fs::create_dir(&folder)
        .map_err(|error| failure(file).because(format!("cannot create a temporary directory: {error}")))?;
    let metafile = folder.join("meta.json");
    let flags = [format!("--outdir={}", folder.display()), format!("--metafile={}", metafile.display())];
    let (build, metadata) = (esbuild(file, &flags), read(&metafile));
    _ = fs::remove_dir_all(&folder);
    let project = build?.project;
    let metadata: serde_json::Value =
        serde_json::from_slice(&metadata?).map_err(|error| failure(file).because_of(&error))?;
    for (input, _) in metadata["inputs"].as_object().into_iter().flatten() {
        sources.push(project.join(input));
    }
    Ok(sources)
}

/// A file's modification time and size. `None` if the file is missing, which happens briefly while
/// some editors are saving it.
type Stamp = Option<(SystemTime, u64)>;

fn stamp(file: &Path) -> Stamp {
    let metadata = fs::metadata(file).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

/// Polls an app's source files for changes.
#[derive(Default)]
pub(super) struct SourceWatcher {
    sources: Vec<PathBuf>,
    stamps: Vec<Stamp>,
    is_built: bool,
    failure: Option<(Instant, CliError)>,
}

impl SourceWatcher {
    /// Returns the app's code, or the build error, once at the start and once after each change.
    pub(super) fn poll(&mut self, file: &Path) -> Option<Result<Vec<u8>, CliError>> {
        let stamps: Vec<Stamp> = self.sources.iter().map(|it| stamp(it)).collect();
        if stamps != self.stamps {
            // A file that has changed since the last poll may be only partly written.
            (self.stamps, self.is_built, self.failure) = (stamps, false, None);
            return None;
        }
        if self.is_built || self.failure.as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_INTERVAL) {
            return None;
        }
        let code = match sources(file) {
            Ok(sources) if sources != self.sources => {
                // Stamp the new files before building, so that no change to them is missed.
                self.stamps = sources.iter().map(|it| stamp(it)).collect();
                self.sources = sources;
                return None;
            }
            Ok(_) => load(file),
            Err(error) => Err(error),
        };
        self.is_built = code.is_ok();
        if let Err(error) = &code {
            let earlier = self.failure.replace((Instant::now(), error.clone()));
            if earlier.is_some_and(|(_, earlier)| earlier == *error) {
                return None;
            }
        }
        Some(code)
    }
}

// `clients/js/test/bundle.test.js` tests the commands with esbuild.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_import_is_found() {
        for code in [
            "import'./a.js'",
            "import {\n  a, // it's used\n} from /* here */ \"a\"",
            "import { hmac } from 'skein:crypto'; export*from'a'",
            "const quote = /'/\nconst a = await import('a')",
            r#"const types = ["*/*", "\\"], a = require("a")"#,
        ] {
            assert!(has_imports(code.as_bytes()), "{code}");
        }
    }

    #[test]
    fn comments_strings_and_the_built_in_module_are_not_imports() {
        for code in [
            "import { hmac } from \"skein:crypto\"",
            "// import a from 'a'\n/** @import { Db } from 'skeindb/app' */",
            "log(`\nimport 'a'`, \"\\\" from 'a'\")",
            "Array.from('abc'); roles.require('admin'); query({ from: 'a' })",
            "import 'unterminated",
        ] {
            assert!(!has_imports(code.as_bytes()), "{code}");
        }
    }
}
