//! A recursive-descent parser for access lists, with panic-mode error recovery. After an error it
//! continues at the next field or clause.

use super::right::unquote;
use super::{
    AccessError, AccessFault, AccessList, CellPermission, IssuerRules, Permission, RowPermission, RowScope,
    UserRules,
};
use crate::language::{Cursor, Token};
use crate::limits::{ACCESS_NAME_BYTES_MAX, USERS_MAX};
use std::collections::HashSet;
use std::num::NonZeroU32;

/// The table name used in permissions for the keys under `/catalog`. The schema cannot use this
/// name.
pub(super) const CATALOG: &str = "catalog";

/// Words that cannot be role names, in addition to the permission names. Most are reserved so that
/// future releases can use them without changing the meaning of existing lists.
const RESERVED: [&str; 9] = ["role", "user", "issuer", "limit", "cert", "apps", "call", "copy", "table"];

/// Parses an access list. Calls `is_table` for every referenced table.
pub(super) fn parse(text: &str, is_table: &mut dyn FnMut(&str) -> bool) -> Result<AccessList, AccessError> {
    let cursor = Cursor::new(text)?;
    let (list, names, granted) = (AccessList::default(), [HashSet::new(), HashSet::new()], Vec::new());
    let certificates = HashSet::new();
    let mut parser = AccessParser { cursor, is_table, list, names, granted, certificates };
    while parser.cursor.token != Token::End {
        if parser.cursor.is_word("role") {
            parser.clause(false);
        } else if parser.cursor.is_word("user") {
            parser.clause(true);
        } else if parser.cursor.is_word("issuer") {
            parser.issuer();
        } else {
            parser.cursor.fault_here(AccessFault::Clause);
            parser.cursor.skip_clause();
        }
    }
    let AccessParser { mut cursor, list, names: [roles, _], granted, .. } = parser;
    for (offset, role) in granted {
        if !roles.contains(role) {
            cursor.fault(offset, AccessFault::Field);
        }
    }
    cursor.finish()?;
    Ok(list)
}

struct AccessParser<'a, 'l> {
    cursor: Cursor<'a, AccessFault>,
    is_table: &'l mut dyn FnMut(&str) -> bool,
    list: AccessList,
    /// The names of all roles and users, including those with errors.
    names: [HashSet<&'a str>; 2],
    /// Roles referenced by users. They may be defined later in the input.
    granted: Vec<(usize, &'a str)>,
    /// The certificate names seen so far, used to detect duplicates.
    certificates: HashSet<String>,
}

impl<'a> AccessParser<'a, '_> {
    /// Parses one role or user. Returns `None` if the clause is not closed.
    fn clause(&mut self, is_user: bool) -> Option<()> {
        let clause = self.cursor.open_clause()?;
        if let Some(fault) = self.name_fault(clause.name, is_user) {
            self.cursor.fault(clause.name_at, fault);
        }
        let mut rules = UserRules::default();
        while self.cursor.at_field(&clause)? {
            let field = self.field(is_user, &mut rules).and_then(|()| match self.cursor.take_mark(b';') {
                true => Ok(()),
                false => Err((self.cursor.here(), AccessFault::FieldEnd)),
            });
            if let Err((offset, fault)) = field {
                self.cursor.fault(offset, fault);
                self.cursor.skip_field();
            }
        }
        self.cursor.close_clause();
        let name = clause.name.to_owned();
        if is_user {
            self.list.users.insert(name, rules);
        } else {
            self.list.roles.insert(name, rules.rights);
        }
        Some(())
    }

    /// Parses one issuer. Returns `None` if the clause is not closed.
    fn issuer(&mut self) -> Option<()> {
        let clause = self.cursor.open_clause()?;
        let (mut rules, mut is_sound) = (IssuerRules::default(), true);
        while self.cursor.at_field(&clause)? {
            if let Err((offset, fault)) = self.issuer_field(&mut rules) {
                is_sound = false;
                self.cursor.fault(offset, fault);
                self.cursor.skip_field();
            }
        }
        let IssuerRules { url, audience, roles, keys } = &rules;
        if is_sound && [url, audience, roles, keys].iter().any(|value| value.is_empty()) {
            self.cursor.fault_here(AccessFault::Issuer);
        }
        self.cursor.close_clause();
        let is_known = self.list.issuers.contains_key(clause.name)
            || self.list.issuers.values().any(|other| other.url == rules.url);
        if is_known {
            self.cursor.fault(clause.name_at, AccessFault::DuplicateIssuer(clause.name.to_owned()));
        } else if ACCESS_NAME_BYTES_MAX < clause.name.len() {
            self.cursor.fault(clause.name_at, AccessFault::NameTooLong);
        }
        self.list.issuers.insert(clause.name.to_owned(), rules);
        Some(())
    }

    /// Parses an issuer field: `NAME: VALUE;`.
    fn issuer_field(&mut self, rules: &mut IssuerRules) -> Result<(), (usize, AccessFault)> {
        let start = self.cursor.here();
        let value = match self.cursor.word() {
            "url" => &mut rules.url,
            "audience" => &mut rules.audience,
            "roles" => &mut rules.roles,
            "keys" => &mut rules.keys,
            _ => return Err((start, AccessFault::Issuer)),
        };
        if !value.is_empty() {
            return Err((start, AccessFault::Issuer));
        }
        self.cursor.advance();
        *value = self.text().ok_or((self.cursor.here(), AccessFault::Issuer))?;
        match self.cursor.take_mark(b';') {
            true => Ok(()),
            false => Err((self.cursor.here(), AccessFault::Issuer)),
        }
    }

    /// Parses `: WORD` or `: "TEXT"`. The value must not be empty.
    fn text(&mut self) -> Option<String> {
        if !self.cursor.take_mark(b':') {
            return None;
        }
        let text = match self.cursor.token {
            Token::Word => self.cursor.word().to_owned(),
            Token::Quoted => String::from_utf8(unquote(self.cursor.word())?).ok()?,
            _ => return None,
        };
        if text.is_empty() {
            return None;
        }
        self.cursor.advance();
        Some(text)
    }

    fn name_fault(&mut self, name: &'a str, is_user: bool) -> Option<AccessFault> {
        let names = &mut self.names[usize::from(is_user)];
        let is_new = names.insert(name);
        let is_reserved = || {
            RESERVED.contains(&name)
                || RowPermission::by_name(name).is_some_and(|it| it != RowPermission::History)
                || CellPermission::by_name(name).is_some()
        };
        if ACCESS_NAME_BYTES_MAX < name.len() {
            Some(AccessFault::NameTooLong)
        } else if is_user {
            let duplicate = (!is_new).then(|| AccessFault::DuplicateUser(name.to_owned()));
            duplicate.or((USERS_MAX < names.len()).then_some(AccessFault::TooManyUsers))
        } else if is_reserved() {
            Some(AccessFault::Reserved(name.to_owned()))
        } else {
            (!is_new).then(|| AccessFault::DuplicateRole(name.to_owned()))
        }
    }

    /// Parses one field, up to its semicolon.
    fn field(&mut self, is_user: bool, rules: &mut UserRules) -> Result<(), (usize, AccessFault)> {
        let start = self.cursor.here();
        if self.cursor.token != Token::Word {
            return Err((start, AccessFault::Field));
        }
        let word = self.cursor.word();
        self.cursor.advance();
        // A role may be called `history`, because the permission is newer than the language.
        let is_role = word == RowPermission::History.name() && self.cursor.token == Token::Mark(b';');
        if let Some(right) = RowPermission::by_name(word).filter(|_| !is_role) {
            rules.rights.insert(Permission::Rows(right, self.row_scope()?));
        } else if let Some(right) = CellPermission::by_name(word) {
            rules.rights.insert(Permission::Cell(right));
        } else if word == "copy" && self.cursor.token == Token::Word {
            rules.rights.insert(Permission::Copy(self.cursor.word().to_owned()));
            self.cursor.advance();
        } else if word == "call" && self.cursor.token == Token::Word {
            rules.rights.insert(Permission::Call(self.cursor.word().to_owned()));
            self.cursor.advance();
        } else if word == "limit" {
            let before = rules.limit.replace(self.limit()?);
            if !is_user {
                return Err((start, AccessFault::LimitOfRole));
            } else if before.is_some() {
                return Err((start, AccessFault::DuplicateLimit));
            }
        } else if is_user && word == "cert" {
            let here = self.cursor.here();
            let name =
                self.text().filter(|name| !is_of_peer(name)).ok_or((here, AccessFault::Certificate))?;
            if !self.certificates.insert(name.clone()) {
                return Err((here, AccessFault::DuplicateCertificate(name)));
            }
            rules.certificates.insert(name);
        } else if is_user && self.cursor.token == Token::Mark(b';') {
            self.granted.push((start, word));
            rules.roles.insert(word.to_owned());
        } else {
            return Err((start, AccessFault::Field));
        }
        Ok(())
    }

    /// Parses the scope of a permission: `*`, `TABLE` or `TABLE/"PREFIX"`.
    fn row_scope(&mut self) -> Result<RowScope, (usize, AccessFault)> {
        if self.cursor.take_mark(b'*') {
            return Ok(RowScope::All);
        }
        let (here, name) = (self.cursor.here(), self.cursor.word());
        if self.cursor.token != Token::Word || name.starts_with(|c: char| c.is_ascii_digit()) {
            return Err((here, AccessFault::Table));
        }
        if name != CATALOG && !(self.is_table)(name) {
            self.cursor.fault(here, AccessFault::UnknownTable(name.to_owned()));
        }
        self.cursor.advance();
        let mut prefix = Vec::new();
        if self.cursor.take_mark(b'/') {
            let here = self.cursor.here();
            if self.cursor.token != Token::Quoted {
                return Err((here, AccessFault::Prefix));
            }
            prefix = unquote(self.cursor.word()).ok_or((here, AccessFault::Escape))?;
            if prefix.is_empty() {
                return Err((here, AccessFault::PrefixEmpty));
            }
            self.cursor.advance();
        }
        Ok(RowScope::Table { name: name.to_owned(), prefix })
    }

    /// Parses a rate limit: `: NUMBER/s`.
    fn limit(&mut self) -> Result<NonZeroU32, (usize, AccessFault)> {
        let improper = |cursor: &Cursor<'_, _>| (cursor.here(), AccessFault::Limit);
        if !self.cursor.take_mark(b':') {
            return Err(improper(&self.cursor));
        }
        let limit = self.cursor.word().parse().map_err(|_| improper(&self.cursor))?;
        self.cursor.advance();
        if !self.cursor.take_mark(b'/') || !self.cursor.is_word("s") {
            return Err(improper(&self.cursor));
        }
        self.cursor.advance();
        Ok(limit)
    }
}

/// Whether this certificate name identifies a peer rather than a user.
pub(super) fn is_of_peer(name: &str) -> bool {
    let last = name.trim_end_matches('.').rsplit('.').next();
    last.is_some_and(|label| label.eq_ignore_ascii_case("skein"))
}
