//! gRPC status codes, and etcd's error messages. Clients identify errors by their exact text.

use skein_cell::RequestError;
use std::borrow::Cow;

/// The gRPC status codes in use.
pub(crate) mod code {
    pub(crate) const INVALID_ARGUMENT: u32 = 3;
    pub(crate) const NOT_FOUND: u32 = 5;
    pub(crate) const PERMISSION_DENIED: u32 = 7;
    pub(crate) const RESOURCE_EXHAUSTED: u32 = 8;
    pub(crate) const FAILED_PRECONDITION: u32 = 9;
    pub(crate) const OUT_OF_RANGE: u32 = 11;
    pub(crate) const UNIMPLEMENTED: u32 = 12;
    pub(crate) const INTERNAL: u32 = 13;
    pub(crate) const UNAVAILABLE: u32 = 14;
    pub(crate) const DATA_LOSS: u32 = 15;
    pub(crate) const UNAUTHENTICATED: u32 = 16;
}

/// A failed request. It changed nothing, unless [`Error::is_unavailable`] holds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub(crate) code: u32,
    pub(crate) message: Cow<'static, str>,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

macro_rules! errors {
    ($($name:ident = $code:ident, $text:literal;)*) => {
        impl Error {
            $(
                #[doc = concat!("`etcdserver: ", $text, "`")]
                pub const $name: Error =
                    Error { code: code::$code, message: Cow::Borrowed(concat!("etcdserver: ", $text)) };
            )*
        }
    };
}

errors! {
    EMPTY_KEY = INVALID_ARGUMENT, "key is not provided";
    KEY_NOT_FOUND = INVALID_ARGUMENT, "key not found";
    VALUE_PROVIDED = INVALID_ARGUMENT, "value is provided";
    LEASE_PROVIDED = INVALID_ARGUMENT, "lease is provided";
    TOO_MANY_OPS = INVALID_ARGUMENT, "too many operations in txn request";
    DUPLICATE_KEY = INVALID_ARGUMENT, "duplicate key given in txn request";
    INVALID_SORT = INVALID_ARGUMENT, "invalid sort option";
    TOO_LARGE = INVALID_ARGUMENT, "request is too large";
    COMPACTED = OUT_OF_RANGE, "mvcc: required revision has been compacted";
    FUTURE_REVISION = OUT_OF_RANGE, "mvcc: required revision is a future revision";
    NO_SPACE = RESOURCE_EXHAUSTED, "mvcc: database space exceeded";
    TOO_MANY_REQUESTS = RESOURCE_EXHAUSTED, "too many requests";
    LEASE_NOT_FOUND = NOT_FOUND, "requested lease not found";
    LEASE_EXISTS = FAILED_PRECONDITION, "lease already exists";
    TTL_TOO_LARGE = OUT_OF_RANGE, "too large lease TTL";
    NO_USER = INVALID_ARGUMENT, "user name is empty";
    AUTH_FAILED = INVALID_ARGUMENT, "authentication failed, invalid user ID or password";
    AUTH_NOT_ENABLED = FAILED_PRECONDITION, "authentication is not enabled";
    INVALID_TOKEN = UNAUTHENTICATED, "invalid auth token";
    PERMISSION_DENIED = PERMISSION_DENIED, "permission denied";
    NO_LEADER = UNAVAILABLE, "no leader";
    STOPPED = UNAVAILABLE, "server stopped";
    TIMED_OUT = UNAVAILABLE, "request timed out";
    LEADER_FAILED = UNAVAILABLE, "request timed out, possibly due to previous leader failure";
}

impl Error {
    /// A read's timestamp has left the retained history.
    pub(crate) const GONE: Error = Error {
        code: code::UNAVAILABLE,
        message: Cow::Borrowed("skein: the read took longer than the table's retention period"),
    };

    /// The leader has a newer access list than the peer that checked the request.
    pub(crate) const STALE_ACCESS: Error = Error {
        code: code::UNAVAILABLE,
        message: Cow::Borrowed("skein: this peer has not received the latest permissions yet"),
    };

    /// An error that etcd does not have.
    pub(crate) fn new(code: u32, message: &str) -> Error {
        Error { code, message: format!("skein: {message}").into() }
    }

    /// Whether the failure is temporary. For a write, the outcome is then unknown.
    pub fn is_unavailable(&self) -> bool {
        self.code == code::UNAVAILABLE
    }

    /// The error for a read at an earlier revision, for which expired history counts as compacted.
    pub(crate) fn in_the_past(self) -> Error {
        if self == Error::GONE { Error::COMPACTED } else { self }
    }

    /// The gRPC name of the code, and the corresponding HTTP status.
    pub(crate) fn name_and_status(&self) -> (&'static str, u16) {
        match self.code {
            code::INVALID_ARGUMENT => ("InvalidArgument", 400),
            code::NOT_FOUND => ("NotFound", 404),
            code::PERMISSION_DENIED => ("PermissionDenied", 403),
            code::RESOURCE_EXHAUSTED => ("ResourceExhausted", 429),
            code::FAILED_PRECONDITION => ("FailedPrecondition", 400),
            code::OUT_OF_RANGE => ("OutOfRange", 400),
            code::UNIMPLEMENTED => ("Unimplemented", 501),
            code::UNAVAILABLE => ("Unavailable", 503),
            code::DATA_LOSS => ("DataLoss", 500),
            code::UNAUTHENTICATED => ("Unauthenticated", 401),
            _ => ("Internal", 500),
        }
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        match error {
            RequestError::Gone { .. } => Error::GONE,
            RequestError::Full { .. } => Error::NO_SPACE,
            RequestError::Overloaded { .. } => Error::TOO_MANY_REQUESTS,
            RequestError::TimedOut { .. } | RequestError::Waited { .. } => Error::TIMED_OUT,
            RequestError::Unknown { .. } => Error::LEADER_FAILED,
            RequestError::NotLeader { .. } | RequestError::Unreachable { .. } => Error::NO_LEADER,
            RequestError::StaleAccess => Error::STALE_ACCESS,
            RequestError::Closing => Error::STOPPED,
            other => Error::new(code::UNAVAILABLE, &other.to_string()),
        }
    }
}
