//! Bearer tokens for client authentication.
//!
//! ```text
//! skein_ | ID, 8 digits | secret, 32 | CRC-32C of all before it, 7 |
//! ```
//!
//! The digits are Crockford's base32 in lower case: five bits each, without `i`, `l`, `o` and `u`.
//! Secret scanners recognise leaked tokens by the prefix, and the checksum detects typing errors.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use subtle::ConstantTimeEq;

const PREFIX: &str = "skein_";
const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
const ID_BYTES: usize = 5;
const SECRET_BYTES: usize = 20;
/// The number of digits that encode five bytes.
const CHUNK_DIGITS: usize = 8;
const CHECKSUM_DIGITS: usize = 7;
const BODY_DIGITS: usize = (ID_BYTES + SECRET_BYTES) / 5 * CHUNK_DIGITS;

/// The public part of a token, used as its lookup key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId([u8; ID_BYTES]);

/// The secret part of a token. It does not implement `Debug`, to keep it out of logs.
pub struct Secret([u8; SECRET_BYTES]);

impl Secret {
    /// The raw secret. The cell stores the SHA-256 hash of these bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The SHA-256 of a [`Secret`]. Comparisons run in constant time.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct SecretHash(pub [u8; 32]);

impl SecretHash {
    /// The hash as 64 hexadecimal digits.
    pub fn to_hex(self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// Parses the output of [`SecretHash::to_hex`].
    pub fn from_hex(text: &str) -> Option<SecretHash> {
        let mut hash = [0; 32];
        if text.len() != 2 * hash.len() || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok()?;
        }
        Some(SecretHash(hash))
    }
}

impl PartialEq for SecretHash {
    fn eq(&self, other: &SecretHash) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for SecretHash {}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretHash(..)")
    }
}

/// A complete token: ID and secret.
pub struct AccessToken {
    /// The public part.
    pub id: TokenId,
    /// The secret part.
    pub secret: Secret,
}

/// A token parsing error. Messages never echo the input, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not start with the token prefix.
    #[error("this is not a Skein token; tokens begin with {PREFIX}")]
    Prefix,
    /// The token has the wrong length.
    #[error(
        "the token has {length} characters instead of {}; copy the whole token again",
        AccessToken::LENGTH
    )]
    Length {
        /// The length of the text in bytes.
        length: usize,
    },
    /// The text contains a character that is not valid in a token.
    #[error(
        "the token contains an invalid character; tokens consist of digits and lower-case letters other \
         than i, l, o and u"
    )]
    Digit,
    /// The checksum does not match, so at least one character is wrong.
    #[error("the token's checksum is wrong, which suggests a typing error; copy the whole token again")]
    Checksum,
}

impl AccessToken {
    /// The number of random bytes in a token.
    pub const RANDOM_BYTES: usize = ID_BYTES + SECRET_BYTES;
    /// The length of a token's text, in bytes.
    pub const LENGTH: usize = PREFIX.len() + BODY_DIGITS + CHECKSUM_DIGITS;

    /// Creates a token from cryptographically secure random bytes.
    pub fn draw(random: [u8; Self::RANDOM_BYTES]) -> AccessToken {
        let (mut id, mut secret) = ([0; ID_BYTES], [0; SECRET_BYTES]);
        id.copy_from_slice(&random[..ID_BYTES]);
        secret.copy_from_slice(&random[ID_BYTES..]);
        AccessToken { id: TokenId(id), secret: Secret(secret) }
    }

    /// Returns the full token text, including the secret. It should be displayed only once, to the
    /// token's owner.
    pub fn reveal(&self) -> String {
        let mut text = String::with_capacity(Self::LENGTH);
        text.push_str(PREFIX);
        push_bytes(&mut text, &self.id.0);
        push_bytes(&mut text, &self.secret.0);
        let checksum = crc32c::crc32c(text.as_bytes());
        push_digits(&mut text, checksum.into(), CHECKSUM_DIGITS);
        text
    }

    /// Parses a token. The input may contain arbitrary bytes.
    pub fn parse(text: &[u8]) -> Result<AccessToken, TokenError> {
        let digits = text.strip_prefix(PREFIX.as_bytes()).ok_or(TokenError::Prefix)?;
        if text.len() != Self::LENGTH {
            return Err(TokenError::Length { length: text.len() });
        }
        let (body, checksum) = digits.split_at(BODY_DIGITS);
        let mut random = [0; Self::RANDOM_BYTES];
        read_bytes(body, &mut random).ok_or(TokenError::Digit)?;
        let checksum = read_digits(checksum).ok_or(TokenError::Digit)?;
        if checksum != u64::from(crc32c::crc32c(&text[..PREFIX.len() + BODY_DIGITS])) {
            return Err(TokenError::Checksum);
        }
        Ok(AccessToken::draw(random))
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::with_capacity(CHUNK_DIGITS);
        push_bytes(&mut text, &self.0);
        f.write_str(&text)
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenId({self})")
    }
}

/// The input is not a valid token ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a token ID consists of {CHUNK_DIGITS} digits or lower-case letters; `skein user list` shows the IDs"
)]
pub struct TokenIdError;

impl FromStr for TokenId {
    type Err = TokenIdError;
    fn from_str(text: &str) -> Result<TokenId, TokenIdError> {
        let mut id = [0; ID_BYTES];
        let is_whole = text.len() == CHUNK_DIGITS && read_bytes(text.as_bytes(), &mut id).is_some();
        if is_whole { Ok(TokenId(id)) } else { Err(TokenIdError) }
    }
}

fn push_bytes(text: &mut String, bytes: &[u8]) {
    for chunk in bytes.chunks(5) {
        let number = chunk.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        push_digits(text, number, CHUNK_DIGITS);
    }
}

fn push_digits(text: &mut String, number: u64, count: usize) {
    for place in (0..count).rev() {
        text.push(char::from(DIGITS[(number >> (5 * place)) as usize % 32]));
    }
}

/// Decodes each group of eight digits into five bytes. Returns `None` on an invalid digit.
fn read_bytes(digits: &[u8], bytes: &mut [u8]) -> Option<()> {
    for (digits, bytes) in digits.chunks(CHUNK_DIGITS).zip(bytes.chunks_mut(5)) {
        bytes.copy_from_slice(&read_digits(digits)?.to_be_bytes()[3..]);
    }
    Some(())
}

fn read_digits(digits: &[u8]) -> Option<u64> {
    digits.iter().try_fold(0, |number, digit| {
        let value = DIGITS.iter().position(|it| it == digit)?;
        Some(number << 5 | value as u64)
    })
}
