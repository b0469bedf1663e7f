//! Federated authentication with JSON Web Tokens (JWT, RFC 7519) signed by an external service. The
//! access list specifies the trusted issuers and their public key files.

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use serde::Deserialize;
use skein_cell::{Cell, Job, JobReport, JobResult, Next};
use skein_model::access::{AccessState, Login, Principal};
use skein_model::{TxClock, read_locked, write_locked};
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};
use std::time::{Duration, SystemTime};

/// How often the key files are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// The maximum size of a key file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The maximum length of a user name, in bytes. OpenID Connect allows 255.
const SUBJECT_BYTES_MAX: usize = 255;

/// The reason that a JWT was not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The token is invalid. Contains the reason.
    Invalid(String),
    /// The key file has not been read yet, because the server has just started or the file was just
    /// added to the access list. The token may be valid.
    KeysPending,
}

impl Rejection {
    fn invalid(why: impl ToString) -> Rejection {
        Rejection::Invalid(why.to_string())
    }
}

impl From<&str> for Rejection {
    fn from(why: &str) -> Rejection {
        Rejection::invalid(why)
    }
}

/// The issuers' public keys, loaded from their key files. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Issuers(Arc<RwLock<KnownKeys>>);

#[derive(Default)]
struct KnownKeys {
    /// The key files, by path.
    files: BTreeMap<String, KeyFile>,
    /// Increases whenever the keys in a file change.
    version: u64,
}

#[derive(Clone)]
struct KeyFile {
    /// The file's size and modification time, or `None` if it cannot be read.
    state: Option<(u64, SystemTime)>,
    /// The most recent keys that were loaded successfully.
    keys: Option<Arc<JwkSet>>,
}

impl KeyFile {
    /// Reads the file if it has changed. If that fails, the earlier keys stay in use.
    fn read(path: &str, before: Option<&KeyFile>) -> Option<KeyFile> {
        let found = std::fs::metadata(path);
        let state = found.as_ref().ok().and_then(|found| Some((found.len(), found.modified().ok()?)));
        if before.is_some_and(|before| before.state == state) {
            return None;
        }
        let read = found.map_err(|error| error.to_string()).and_then(|found| match found.len() {
            // Accept only regular files, because reading from a pipe would block.
            _ if !found.is_file() => Err("it is not a regular file".to_owned()),
            bytes if FILE_BYTES_MAX < bytes => Err(format!("the file is too large ({bytes} bytes)")),
            _ => skein_files::read_text(path.as_ref()).map_err(|error| error.to_string()),
        });
        let keys = read.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
        let keys = keys.map(Arc::new).map_err(|why| {
            let known = before.is_some_and(|before| before.keys.is_some());
            let then = if known { "its earlier keys stay in use" } else { "its tokens are rejected" };
            tracing::warn!(path, why, "cannot read an issuer's keys, so {then}");
        });
        Some(KeyFile { state, keys: keys.ok().or_else(|| before.and_then(|before| before.keys.clone())) })
    }
}

#[derive(Deserialize)]
struct Unverified {
    iss: String,
}

#[derive(Deserialize)]
struct Claims {
    sub: String,
    /// The expiry time in seconds, possibly fractional.
    exp: f64,
    #[serde(flatten)]
    others: serde_json::Map<String, serde_json::Value>,
}

/// The `read-issuer-keys` job, which keeps the issuers' public keys up to date.
impl Job for Issuers {
    const NAME: &str = "read-issuer-keys";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let (issuers, access) = (self.clone(), cell.state().access.clone());
        // Use a blocking thread, so that a hung disk cannot stall requests.
        tokio::task::spawn_blocking(move || issuers.read(&access)).await?;
        Ok(Next::Idle(LOOK_EVERY))
    }
}

impl Issuers {
    fn read(&self, access: &AccessState) {
        for path in access.issuers().map(|issuer| &issuer.keys) {
            let before = read_locked(&self.0).files.get(path).cloned();
            let Some(file) = KeyFile::read(path, before.as_ref()) else { continue };
            let mut known = write_locked(&self.0);
            if before.is_none_or(|before| before.keys != file.keys) {
                known.version += 1;
            }
            known.files.insert(path.clone(), file);
        }
    }

    /// Returns the same user with current permissions. `now` is the cell's clock.
    pub(crate) fn renewed(
        &self,
        access: &AccessState,
        user: &Principal,
        now: TxClock,
    ) -> Result<Principal, Rejection> {
        let renewed = match user.login() {
            Some(login) => access.log_in(self.renew(access, login)?, now),
            None => access.renew(user, now),
        };
        renewed.map_err(Rejection::invalid)
    }

    /// Re-evaluates a token against its issuer's current keys and rules.
    fn renew(&self, access: &AccessState, login: &Arc<Login>) -> Result<Arc<Login>, Rejection> {
        let is_current = login.keys_version == read_locked(&self.0).version && access.has_rules_of(login);
        if is_current { Ok(login.clone()) } else { self.check(access, &login.token).map(Arc::new) }
    }

    /// Checks the signature and the claims of a token.
    pub(crate) fn check(&self, access: &AccessState, token: &[u8]) -> Result<Login, Rejection> {
        let malformed = |_: Error| "it is neither a token issued by this cell nor a valid JWT";
        let url = insecure_decode_claims::<Unverified>(token).map_err(malformed)?.iss;
        let (issuer, rules) =
            access.issuer(&url).ok_or("the access list does not include the issuer of this token")?;
        let (keys, keys_version) = {
            let known = read_locked(&self.0);
            (known.files.get(&rules.keys).ok_or(Rejection::KeysPending)?.keys.clone(), known.version)
        };
        let keys =
            keys.ok_or("this server cannot read the issuer's keys; see the server log for the cause")?;
        let key = match decode_header(token).map_err(malformed)?.kid {
            Some(id) => keys.find(&id),
            None => keys.keys.first().filter(|_| keys.keys.len() == 1),
        };
        let key = key.ok_or("the issuer has no such key")?;
        let algorithm = algorithm(key).ok_or("the issuer's key is not an RSA, P-256 or Ed25519 key")?;
        let refused = |error: Error| match error.kind() {
            ErrorKind::ExpiredSignature => "it has expired".into(),
            ErrorKind::InvalidAudience => "it was issued for another audience".into(),
            ErrorKind::ImmatureSignature => "it is not valid yet".into(),
            ErrorKind::MissingRequiredClaim(claim) => {
                Rejection::Invalid(format!("its `{claim}` claim is missing"))
            }
            _ => "its signature or a claim is not valid".into(),
        };
        // The algorithm is determined by the key, never by the token.
        let mut validation = Validation::new(algorithm);
        validation.set_audience(&[&rules.audience]);
        validation.set_issuer(&[&url]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.validate_nbf = true;
        let decoding = DecodingKey::from_jwk(key).map_err(refused)?;
        let Claims { sub, exp, others } = decode(token, &decoding, &validation).map_err(refused)?.claims;
        let is_name = sub.trim() == sub && !sub.is_empty() && !sub.chars().any(char::is_control);
        if !is_name || SUBJECT_BYTES_MAX < sub.len() {
            let why = "its `sub` claim is empty or too long, or contains control characters or leading or \
                 trailing whitespace";
            return Err(why.into());
        }
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned);
        let roles = match others.get(&rules.roles) {
            Some(serde_json::Value::Array(roles)) => roles.iter().filter_map(text).collect(),
            Some(serde_json::Value::String(roles)) => roles.split(' ').map(str::to_owned).collect(),
            _ => Vec::new(),
        };
        // If the issuer's clock is ahead, the token must still cover the present.
        let wall = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        let issued = ["iat", "nbf"].iter().find_map(|claim| others.get(*claim)?.as_f64()).unwrap_or_default();
        Ok(Login {
            token: token.into(),
            issuer: issuer.to_owned(),
            rules: rules.clone(),
            subject: sub,
            roles,
            issued: TxClock((issued.min(wall) * 1e6) as u64),
            ends: TxClock((exp * 1e6) as u64),
            keys_version,
        })
    }
}

fn algorithm(key: &Jwk) -> Option<Algorithm> {
    match &key.algorithm {
        AlgorithmParameters::RSA(_) => Some(Algorithm::RS256),
        AlgorithmParameters::EllipticCurve(curve) if curve.curve == EllipticCurve::P256 => {
            Some(Algorithm::ES256)
        }
        AlgorithmParameters::OctetKeyPair(pair) if pair.curve == EllipticCurve::Ed25519 => {
            Some(Algorithm::EdDSA)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
    use serde_json::{Value, json};

    const URL: &str = "https://login";

    /// An issuer with one P-256 key, and the server's view of it.
    struct Bench {
        key: EcdsaKeyPair,
        issuers: Issuers,
        access: AccessState,
        file: tempfile::NamedTempFile,
    }

    impl Bench {
        fn new() -> Bench {
            let (kind, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
            let pkcs8 = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
            let key = EcdsaKeyPair::from_pkcs8(kind, pkcs8.as_ref()).unwrap();
            let (x, y) = key.public_key().as_ref()[1..].split_at(32);
            let jwk = json!({"kty": "EC", "crv": "P-256", "x": BASE64.encode(x), "y": BASE64.encode(y)});
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), json!({ "keys": [jwk] }).to_string()).unwrap();
            let path = file.path().display();
            let list = format!(
                "issuer acme {{ url: \"{URL}\"; audience: skein; roles: groups; keys: \"{path}\"; }};"
            );
            let access = AccessState::default().put_list(&list, None, |_| None).unwrap();
            let issuers = Issuers::default();
            issuers.read(&access);
            Bench { key, issuers, access, file }
        }

        fn sign(&self, header: &Value, claims: &Value) -> String {
            let part = |json: &Value| BASE64.encode(json.to_string());
            let message = format!("{}.{}", part(header), part(claims));
            let signature = self.key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
            format!("{message}.{}", BASE64.encode(signature))
        }

        fn check(&self, claims: &Value) -> Result<Login, Rejection> {
            self.issuers.check(&self.access, self.sign(&json!({"alg": "ES256"}), claims).as_bytes())
        }
    }

    fn claims() -> Value {
        json!({"iss": URL, "aud": "skein", "sub": "ann", "exp": 4_000_000_000u64, "groups": ["a", "b", 7]})
    }

    #[test]
    fn a_valid_token_tells_its_user_and_the_roles() {
        let login = Bench::new().check(&claims()).unwrap();
        assert_eq!(
            (login.user(), login.roles),
            ("acme:ann".to_owned(), vec!["a".to_owned(), "b".to_owned()])
        );
        assert_eq!(login.ends, TxClock(4_000_000_000_000_000));
    }

    #[test]
    fn a_token_proves_its_roles_from_when_it_was_issued_and_at_the_latest_from_now() {
        let bench = Bench::new();
        let issued = |claim: &str, seconds: u64| {
            let mut claims = claims();
            claims[claim] = seconds.into();
            bench.check(&claims).unwrap().issued.0 / 1_000_000
        };
        assert_eq!([issued("iat", 1000), issued("nbf", 2000), issued("other", 1000)], [1000, 2000, 0]);
        assert!(issued("iat", 3_999_999_999) <= SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs());
    }

    #[test]
    fn a_claim_that_is_missing_or_wrong_makes_a_token_useless() {
        let bench = Bench::new();
        for (claim, wrong) in [
            ("iss", json!("https://other")),
            ("iss", json!([URL])),
            ("iss", json!(7)),
            ("aud", json!("other")),
            ("aud", json!({"skein": true})),
            ("sub", json!(7)),
            ("sub", json!("")),
            ("sub", json!("a\nb")),
            ("sub", json!("ann ")),
            ("exp", json!(1_000_000_000u64)),
            ("exp", json!("never")),
            ("nbf", json!(4_000_000_000u64)),
        ] {
            let mut claims = claims();
            claims[claim] = wrong.clone();
            assert!(bench.check(&claims).is_err(), "{claim} {wrong}");
        }
        for missing in ["iss", "aud", "sub", "exp"] {
            let mut claims = claims();
            claims.as_object_mut().unwrap().remove(missing);
            assert!(bench.check(&claims).is_err(), "without {missing}");
        }
    }

    #[test]
    fn a_token_is_not_called_invalid_before_the_keys_have_been_read() {
        let mut bench = Bench::new();
        bench.issuers = Issuers::default();
        assert_eq!(bench.check(&claims()).unwrap_err(), Rejection::KeysPending);
        std::fs::write(bench.file.path(), "no keys").unwrap();
        bench.issuers.read(&bench.access);
        assert!(matches!(bench.check(&claims()), Err(Rejection::Invalid(_))));
    }

    #[test]
    fn keys_that_cannot_be_read_leave_the_earlier_ones_in_use() {
        let bench = Bench::new();
        let login = Arc::new(bench.check(&claims()).unwrap());
        std::fs::write(bench.file.path(), "<html>503 Service Unavailable</html>").unwrap();
        bench.issuers.read(&bench.access);
        let renewed = bench.issuers.renew(&bench.access, &login).unwrap();
        assert!(Arc::ptr_eq(&login, &renewed), "nothing has changed");
        std::fs::write(bench.file.path(), "{\"keys\": []}").unwrap();
        bench.issuers.read(&bench.access);
        bench.issuers.renew(&bench.access, &login).unwrap_err();
    }

    #[test]
    fn a_user_is_checked_again_when_the_rules_of_its_issuer_change() {
        let bench = Bench::new();
        let login = Arc::new(bench.check(&claims()).unwrap());
        let put = |old: &str, new: &str| {
            let list = bench.access.text().replace(old, new);
            bench.access.put_list(&list, None, |_| None).unwrap()
        };
        bench.issuers.renew(&put("audience: skein", "audience: other"), &login).unwrap_err();
        let renewed = bench.issuers.renew(&put("roles: groups", "roles: teams"), &login).unwrap();
        assert_eq!(renewed.roles, [""; 0]);
    }

    #[test]
    fn the_token_does_not_choose_how_it_is_checked() {
        let bench = Bench::new();
        let check = |token: &str| bench.issuers.check(&bench.access, token.as_bytes());
        let signed = bench.sign(&json!({"alg": "ES256"}), &claims());
        check(&signed).unwrap();
        // An unsigned token, and a token that uses the public key as an HMAC secret.
        let part = |json: Value| BASE64.encode(json.to_string());
        for algorithm in ["none", "HS256", "RS256", "ES384"] {
            let message = format!("{}.{}", part(json!({"alg": algorithm})), part(claims()));
            check(&format!("{message}.")).unwrap_err();
            let public = bench.key.public_key().as_ref();
            for secret in [public, &public[1..]] {
                let secret = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, secret);
                let tag = BASE64.encode(aws_lc_rs::hmac::sign(&secret, message.as_bytes()));
                check(&format!("{message}.{tag}")).unwrap_err();
            }
        }
        let other = Bench::new().sign(&json!({"alg": "ES256"}), &claims());
        for token in [&other, "a.b", "a.b.c", "..", "a.b.c.d", &signed[..signed.len() - 2]] {
            check(token).unwrap_err();
        }
    }
}
