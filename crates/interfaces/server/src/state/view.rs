//! The server as one request may use it.
//!
//! Handlers get a [`View`] and nothing else, so each access to the cell passes one of its methods.
//! A method is named for what the request does, not for how the cell does it.

mod apps;
mod backups;
pub(crate) mod copies;
mod data;
mod group_checks;
mod groups;
mod monitoring;

use crate::config::{RequestConfig, ServerConfig};
use crate::http::headers::clip;
use crate::http::problem::{Answer, Kind, Problem};
use crate::state::State;
use crate::state::users::{Authors, LongRead};
use bytes::Bytes;
use skein_api::alerts::Alert;
use skein_api::status::{CellStatus, PeerReclaim};
use skein_catalog::{AccessChange, AuditRecord, Freshness, KeyEntry, KeyExpect, Outcome};
use skein_cell::{
    AccessChanged, Cell, DriveChange, DriveChangeError, DriveStatus, DroppedTable, HostWeight, MemoryBudget,
    PutAtlasError, PutSchemaError, ReadReply, Readiness, RequestError, RequestPhase, Scan, ScanRequest,
    TableError, TableInfo, TablePut, TableSpec, TxOutcome, TxStatus, Watch, WatchRequest,
};
use skein_model::access::{AccessState, Action, FIRST_ADMIN, Forbidden, NewToken, Principal, TableRef};
use skein_model::system_tables::OUTCOMES;
use skein_model::{
    Atlas, Cohort, Expect, HostId, KeyRange, Lifetime, RowOp, Schema, Slice, TableId, Transaction, TxClock,
    TxId, Value, VersionInfo, WriteOp,
};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a change of users waits for peers that cannot be reached.
const SEEN_WITHIN: Duration = Duration::from_secs(3);

/// The server as one request may use it. Calls that wait for other peers take at most
/// `request_timeout`, unless they have a `deadline` of their own.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    state: &'a State,
    user: &'a Principal,
    memory: &'a MemoryBudget,
}

/// The server itself: its settings, and whether it stops.
impl<'a> View<'a> {
    pub(super) fn new(state: &'a State, user: &'a Principal, memory: &'a MemoryBudget) -> View<'a> {
        View { state, user, memory }
    }

    /// The user that makes the request.
    pub(crate) fn user(&self) -> &'a Principal {
        self.user
    }

    /// Refuses what the user has no right to. Looks at the present rights, because the body of a
    /// request may arrive long after its head.
    pub(crate) fn check(&self, action: &Action<'_>) -> Answer<()> {
        if let Action::Get(TableRef::Table(table), _) | Action::Read { table: TableRef::Table(table), .. } =
            action
        {
            check_not_reserved(*table)?;
        }
        self.state.present(self.user)?.check(action).map_err(|error| {
            let said = error.to_string();
            Problem::new(
                Kind::Forbidden,
                format!("{}{}. Nothing changed.", said[..1].to_uppercase(), &said[1..]),
            )
        })
    }

    /// The limits of this request. All its memory has to be reserved from here.
    pub(crate) fn config(&self) -> RequestConfig<'a> {
        RequestConfig { memory: self.memory, body_timeout: self.state.config.body_timeout }
    }

    pub(crate) fn server_config(&self) -> &'a ServerConfig {
        &self.state.config
    }

    /// When a call that begins now has waited long enough. The request is in the cell from now on.
    pub(crate) fn deadline(&self) -> Instant {
        let now = Instant::now();
        RequestPhase::Replica.enter(now);
        now + self.state.config.request_timeout
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.state.stopping.borrow()
    }

    /// Waits until the server stops. Requests that wait for long end then.
    pub(crate) async fn stopped(&self) {
        // The state holds the sender, so waiting cannot fail.
        let _ = self.watch_stopping().wait_for(|stopping| *stopping).await;
    }

    /// Turns true when the server stops.
    pub(crate) fn watch_stopping(&self) -> watch::Receiver<bool> {
        self.state.stopping.subscribe()
    }
}

/// Changes of the cell.
impl View<'_> {
    /// The cell, which records changes under the user's name.
    fn cell_for_user(&self) -> Cell {
        self.state.cell.on_behalf_of(self.user.name())
    }
}

/// Rows and transactions.
impl View<'_> {
    /// Reads a row as it was at a time, or as it is now.
    pub(crate) async fn read_row(
        &self,
        table: TableId,
        key: Bytes,
        at: Option<TxClock>,
    ) -> Answer<ReadReply> {
        self.check(&Action::Get(TableRef::Table(table), &key))?;
        self.audit_read(table, &key, None);
        self.note_access(table, &key, false);
        if at.is_some() {
            self.check_not_undone([at])?;
            self.check_not_dropped(table).await?;
        }
        let reply = self.state.cell.read(table, key.clone(), at, self.deadline()).await?;
        match reply.info.lifetime {
            // Rare. Boxed, it takes no room in the future that each connection has.
            Some(lifetime) if lifetime.idle && at.is_none() => {
                Ok(Box::pin(self.prolonged(table, key, reply)).await)
            }
            _ => Ok(reply),
        }
    }

    /// Reads a row as it was at most `age` ago.
    pub(crate) async fn read_recent_row(
        &self,
        table: TableId,
        key: Bytes,
        age: Duration,
    ) -> Answer<ReadReply> {
        self.check(&Action::Get(TableRef::Table(table), &key))?;
        self.audit_read(table, &key, None);
        self.note_access(table, &key, false);
        let reply = self.state.cell.read_recent(table, key.clone(), age, self.deadline()).await?;
        Ok(self.prolonged(table, key, reply).await)
    }

    /// A time at which these rows can be read together: the present.
    pub(crate) async fn present_of(&self, rows: &[(TableId, Bytes)]) -> Answer<TxClock> {
        Ok(self.state.cell.present_of(rows, self.deadline()).await?)
    }

    /// Prolongs a value that lasts as long as it is read, if that is due: writes it again.
    async fn prolonged(&self, table: TableId, key: Bytes, reply: ReadReply) -> ReadReply {
        let due = reply
            .info
            .lifetime
            .filter(|lifetime| lifetime.needs_renewal(lifetime.end(reply.time), reply.read_time));
        let (Some(lifetime), Some(value)) = (due, &reply.value) else { return reply };
        let op = RowOp::new(table, key, WriteOp::Update(value.clone()));
        let ops =
            vec![RowOp { expect: vec![Expect::VersionIn(vec![reply.time])], lifetime: Some(lifetime), ..op }];
        let (id, author) = (self.draw_tx_id(&ops), reply.info.author);
        let transaction = Transaction { id, id_from_client: false, condition: None, author, ops };
        match Box::pin(self.write(transaction)).await {
            Ok((TxOutcome::Committed(time), _)) => ReadReply { read_time: time, time, ..reply },
            // It was changed meanwhile, or nothing can be written now. The answer is still right.
            _ => reply,
        }
    }

    /// How long new values of a table last, unless their write says something else.
    pub(crate) fn expire(&self, table: TableId) -> Option<Lifetime> {
        self.state.catalog.borrow().schema.expire(table)
    }

    /// The name of the user that wrote a version.
    pub(crate) fn author_of(&self, version: &VersionInfo) -> Option<String> {
        let name = |author| self.state.catalog.borrow().access.user_name(author).into_owned();
        version.author.map(name)
    }

    /// Names the users that wrote versions.
    pub(crate) fn authors(&self) -> Authors {
        Authors::new(self.state)
    }

    /// Draws an ID for a transaction whose client gave none.
    pub(crate) fn draw_tx_id(&self, ops: &[RowOp]) -> TxId {
        self.state.cell.draw_tx_id(ops)
    }

    /// Sends a transaction to the disk or to the memory, as the schema says.
    async fn write(&self, transaction: Transaction) -> Result<(TxOutcome, Option<Value>), RequestError> {
        let size = transaction.ops.first().and_then(|op| self.state.catalog.borrow().schema.memory(op.table));
        match size {
            Some(size) => Box::pin(self.state.cell.write_in_memory(transaction, size, self.deadline())).await,
            None => Ok((self.state.cell.write(transaction, self.deadline()).await?, None)),
        }
    }

    /// Refuses a table that clients must not change.
    fn check_writable(&self, table: TableId) -> Answer<()> {
        check_not_reserved(table)?;
        let schema = &self.state.catalog.borrow().schema;
        if !schema.is_read_only(table) {
            return Ok(());
        }
        let name = schema.name_of(table).unwrap_or_default();
        let detail = format!(
            "Table {name} takes no writes. Nothing changed. `skein table set {name} --writes yes` allows them."
        );
        Err(Problem::new(Kind::ReadOnlyTable, detail))
    }

    /// Writes all rows of a transaction, or none. For a table in memory, which has no history to
    /// read it from, also returns the result of a change.
    ///
    /// `hidden` are operations on the parts of the large values that it writes.
    pub(crate) async fn commit(
        &self,
        mut transaction: Transaction,
        hidden: Vec<RowOp>,
    ) -> Answer<(TxOutcome, Option<Value>)> {
        let user = self.state.present(self.user)?;
        for op in &transaction.ops {
            let table = TableRef::Table(op.table);
            let action = match op.op {
                WriteOp::Hold => Action::Hold(table, &op.key),
                _ => Action::Write(table, &op.key),
            };
            // The answer to a change tells about the value.
            let get = matches!(op.op, WriteOp::Change(_)).then_some(Action::Get(table, &op.key));
            for action in get.iter().chain([&action]) {
                if let Err(why) = user.check(action) {
                    return Err(self.forbidden_row(op, &why));
                }
            }
            check_not_reserved(op.table)?;
            self.note_access(op.table, &op.key, op.op != WriteOp::Hold);
            if get.is_some() {
                self.audit_read(op.table, &op.key, None);
            }
        }
        let user = self.numbered(user).await?;
        let id = transaction.id.clone();
        transaction.id = stored_id(&user, &id)?;
        transaction.author = user.author();
        let mut written = transaction.ops.iter().filter(|op| op.op != WriteOp::Hold);
        if let Err(refusal) = written.try_for_each(|op| self.check_writable(op.table)) {
            // The request may repeat one that was written before the table was closed.
            let known = Box::pin(self.state.cell.tx_look(transaction.id.clone(), self.deadline())).await;
            known.map_err(|error| error.about(&id))?.ok_or(refusal)?;
        }
        self.distrust_undone_times(&mut transaction);
        if !hidden.is_empty() {
            // The client's condition time is not about the hidden rows, which are newer.
            let is_bound = |op: &&mut RowOp| !matches!(op.op, WriteOp::Create(_));
            let condition = transaction.condition.take();
            transaction
                .ops
                .iter_mut()
                .filter(is_bound)
                .for_each(|op| op.expect.extend(condition.map(Expect::NotAfter)));
            transaction.ops.extend(hidden);
        }
        self.write(transaction).await.map_err(|error| self.write_problem(error.about(&id)))
    }

    #[cold]
    fn forbidden_row(&self, op: &RowOp, why: &Forbidden) -> Box<Problem> {
        if !self.user.knows(TableRef::Table(op.table)) {
            return self.forbidden_table();
        }
        let table = self.schema().name_of(op.table).map_or_else(|| op.table.to_string(), str::to_owned);
        let key = String::from_utf8_lossy(&op.key);
        Problem::new(
            Kind::Forbidden,
            format!("The row {:?} of the table {table}: {why}. Nothing was written.", clip(&key)),
        )
    }

    /// The same for a table of which the user may see no row, and for one that does not exist.
    pub(crate) fn forbidden_table(&self) -> Box<Problem> {
        let user = self.user.name();
        Problem::new(
            Kind::Forbidden,
            format!(
                "User {user} has no right to this table, or there is none. An administrator can add the right to the access \
                 list. Nothing changed."
            ),
        )
    }

    /// The user with its present rights. A user of an issuer gets a number with its first write.
    async fn numbered<'a>(&'a self, user: Cow<'a, Principal>) -> Answer<Cow<'a, Principal>> {
        if user.number().is_some() || user.login().is_none() {
            return Ok(user);
        }
        let change = AccessChange::NumberUser { name: user.name().to_owned() };
        self.state.cell.admin().change_access(change, self.deadline()).await?;
        self.state.present(self.user)
    }

    /// The outcome of a transaction. Aborts one that is not decided.
    pub(crate) async fn settle_transaction(&self, id: &TxId) -> Answer<Result<TxStatus, RequestError>> {
        let user = self.state.present(self.user)?;
        if user.number().is_none() && user.login().is_some() && !user.may_write() {
            let detail = format!("User {} may write no rows, so it has no transactions.", user.name());
            return Err(Problem::new(Kind::Forbidden, detail));
        }
        let id_of_user = stored_id(&*self.numbered(user).await?, id)?;
        let settled = self.state.cell.tx_status(id_of_user, self.deadline()).await;
        Ok(settled.map_err(|error| error.about(id)))
    }

    /// The outcome of a transaction, if it is decided. Changes nothing.
    pub(crate) async fn transaction_status(
        &self,
        id: &TxId,
    ) -> Answer<Result<Option<TxStatus>, RequestError>> {
        let user = self.state.present(self.user)?;
        if user.number().is_none() && user.login().is_some() {
            // A user of an issuer gets a number before its first transaction.
            return Ok(Ok(None));
        }
        let id_of_user = stored_id(&user, id)?;
        let status = self.state.cell.tx_look(id_of_user, self.deadline()).await;
        Ok(status.map_err(|error| error.about(id)))
    }

    pub(crate) async fn scan(&self, request: ScanRequest) -> Answer<Scan> {
        self.check_range(request.table, &request.key, request.end.as_deref()).await?;
        self.check_not_undone([Some(request.window.since), request.window.until])?;
        Ok(self.state.cell.scan(request, self.deadline()).await?)
    }

    async fn check_range(&self, table: TableId, start: &[u8], end: Option<&[u8]>) -> Answer<()> {
        self.check(&Action::Read { table: TableRef::Table(table), start, end })?;
        if OUTCOMES <= table {
            // They concern the rows of all tables.
            check_not_reserved(table)?;
        }
        self.audit_read(table, start, Some(end));
        Ok(self.check_not_dropped(table).await?)
    }

    /// Refuses a dropped table. Cohorts still serve its past, because a running backup needs it.
    async fn check_not_dropped(&self, table: TableId) -> Result<(), RequestError> {
        let state = self.state.cell.state();
        let has_lost_its_name = !state.schema.has(table) && state.table_ids.has(table);
        if has_lost_its_name
            && Box::pin(self.state.cell.dropped_table(table, self.deadline())).await?.is_some()
        {
            return Err(RequestError::TableDropped { table });
        }
        Ok(())
    }

    /// Logs who reads a row, or with `end` a range, if the schema wants that for the table.
    fn audit_read(&self, table: TableId, key: &[u8], end: Option<Option<&[u8]>>) {
        if !self.state.catalog.borrow().schema.audits_reads(table) {
            return;
        }
        // As texts they are quoted, so a key cannot look like another field.
        let escaped = |key: &[u8]| key.escape_ascii().to_string();
        let (key, end) = (escaped(key), end.map(|end| escaped(end.unwrap_or_default())));
        tracing::info!(target: "audit", user = self.user.name(), %table, key, end, "rows were read");
    }

    /// Checks during a long answer that the user may still read these rows.
    pub(crate) fn long_read(&self, table: TableId, start: Bytes, end: Option<Bytes>) -> LongRead {
        LongRead::new(self.state, self.user, table, start, end)
    }

    /// A scan for a command on a table.
    pub(crate) async fn scan_for_command(&self, request: ScanRequest) -> Answer<Scan> {
        self.check(&Action::Schema)?;
        Ok(self.state.cell.scan(request, self.deadline()).await?)
    }

    /// Scans rows as they were at most `age` ago.
    pub(crate) async fn scan_recent(&self, request: ScanRequest, age: Duration) -> Answer<Scan> {
        self.check_range(request.table, &request.key, request.end.as_deref()).await?;
        self.check_not_undone([Some(request.window.since), request.window.until])?;
        Ok(self.state.cell.scan_recent(request, age, self.deadline()).await?)
    }

    pub(crate) async fn watch(&self, request: WatchRequest) -> Answer<Watch> {
        self.check_range(request.table, &request.key, request.end.as_deref()).await?;
        self.check_not_undone([request.since])?;
        Ok(self.state.cell.watch(request, self.deadline()).await?)
    }

    /// Waits for a timestamp that is at most two seconds in the future, and rejects a later one.
    /// The cell does this itself for every timestamp that could advance its clock.
    pub(crate) async fn await_timestamp(&self, time: TxClock) -> Answer<()> {
        Ok(self.state.cell.await_timestamp(time, self.deadline()).await.map(drop)?)
    }

    /// The cell's present time.
    pub(crate) fn now(&self) -> TxClock {
        self.state.cell.now()
    }
}

/// Schema, atlas and tables.
impl View<'_> {
    /// Fetches the newest catalog from its leader.
    pub(crate) async fn refresh_catalog(&self, deadline: Instant) -> Result<(), RequestError> {
        RequestPhase::Catalog.enter(Instant::now());
        let refreshed = self.state.cell.refresh(deadline).await;
        RequestPhase::Receive.enter(Instant::now());
        refreshed
    }

    pub(crate) fn schema(&self) -> Arc<Schema> {
        self.state.cell.schema()
    }

    pub(crate) fn schema_and_version(&self) -> (Arc<Schema>, u64) {
        let state = self.state.cell.state();
        (state.schema.clone(), state.schema_version)
    }

    /// Replaces the schema and gives its new version.
    pub(crate) async fn put_schema(
        &self,
        text: &str,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> Answer<Result<u64, PutSchemaError>> {
        self.check(&Action::Schema)?;
        self.changing_schema(self.cell_for_user().admin().put_schema(text, if_version, deadline)).await
    }

    /// Creates a table, or changes it.
    pub(crate) async fn put_table(
        &self,
        name: &str,
        spec: &TableSpec,
    ) -> Answer<Result<TablePut, TableError>> {
        self.check(&Action::Schema)?;
        self.changing_schema(self.cell_for_user().admin().put_table(name, spec, self.deadline())).await
    }

    /// The cell, for a command that deletes all rows of a table.
    fn cell_to_delete(&self, table: TableId) -> Answer<Cell> {
        self.check(&Action::Schema)?;
        self.check_writable(table)?;
        Ok(self.cell_for_user())
    }

    pub(crate) async fn empty_table(
        &self,
        table: TableId,
        purge: bool,
    ) -> Answer<Result<TxClock, TableError>> {
        Ok(self.cell_to_delete(table)?.admin().empty_table(table, purge, self.deadline()).await)
    }

    pub(crate) async fn drop_table(&self, table: TableId) -> Answer<Result<DroppedTable, TableError>> {
        Ok(self.cell_to_delete(table)?.admin().drop_table(table, self.deadline()).await)
    }

    pub(crate) async fn purge_table(&self, table: &DroppedTable) -> Answer<Result<TxClock, TableError>> {
        Ok(self.cell_to_delete(table.id)?.admin().purge_table(table, self.deadline()).await)
    }

    pub(crate) async fn restore_table(
        &self,
        table: &DroppedTable,
        name: Option<&str>,
    ) -> Answer<Result<TxClock, TableError>> {
        self.check(&Action::Schema)?;
        self.changing_schema(self.cell_for_user().admin().restore_table(table, name, self.deadline())).await
    }

    /// The tables that can be restored.
    pub(crate) async fn dropped_tables(&self, deadline: Instant) -> Result<Vec<DroppedTable>, RequestError> {
        self.state.cell.admin().dropped_tables(deadline).await
    }

    /// The number of rows of a table, for a user who may list tables.
    pub(crate) async fn count_rows(&self, table: TableId) -> Result<u64, RequestError> {
        self.state
            .cell
            .scan(ScanRequest::keys(table, Bytes::new(), None), self.deadline())
            .await?
            .count()
            .await
    }

    /// The tables that have rows on this peer.
    pub(crate) async fn tables(&self) -> Result<Vec<TableInfo>, RequestError> {
        self.state.cell.monitor().tables().await
    }

    pub(crate) fn atlas(&self) -> Arc<Atlas> {
        self.state.cell.atlas()
    }

    /// Sets the cohorts that the cell shall have, and gives the atlas's new version.
    pub(crate) async fn put_atlas(
        &self,
        targets: Vec<Cohort>,
        if_version: Option<u64>,
    ) -> Answer<Result<u64, PutAtlasError>> {
        self.check(&Action::Operate)?;
        let put = self.cell_for_user().admin().put_atlas(targets, if_version, self.deadline()).await;
        if put.is_ok() {
            // If this fails, the next change of the access list repeats it.
            let _ = self.add_first_admin().await;
        }
        Ok(put)
    }

    /// The peers that hold rows of a slice.
    pub(crate) fn hosts(&self, slice: Slice) -> Vec<HostWeight> {
        self.state.cell.monitor().hosts(slice)
    }
}

/// The users' keys in the catalog.
impl View<'_> {
    pub(crate) async fn get_key(&self, key: &str, freshness: Freshness) -> Answer<Option<KeyEntry>> {
        self.check(&Action::Get(TableRef::Catalog, key.as_bytes()))?;
        Ok(self.state.cell.catalog().get_key(key, freshness, self.deadline()).await?)
    }

    /// Waits for a key to have another version, for at most `wait`.
    pub(crate) async fn watch_key(
        &self,
        key: &str,
        version: u64,
        wait: Duration,
    ) -> Answer<Option<KeyEntry>> {
        self.check(&Action::Get(TableRef::Catalog, key.as_bytes()))?;
        let entry = self.state.cell.catalog().watch_key(key, version, wait).await?;
        // The user may have lost the right while it waited.
        self.check(&Action::Get(TableRef::Catalog, key.as_bytes()))?;
        Ok(entry)
    }

    pub(crate) async fn put_key(&self, key: &str, value: Value, expect: KeyExpect) -> Answer<Outcome> {
        self.check(&Action::Write(TableRef::Catalog, key.as_bytes()))?;
        Ok(self.state.cell.catalog().put_key(key, value, expect, self.deadline()).await?)
    }

    pub(crate) async fn delete_key(&self, key: &str, expect: KeyExpect) -> Answer<Outcome> {
        self.check(&Action::Write(TableRef::Catalog, key.as_bytes()))?;
        Ok(self.state.cell.catalog().delete_key(key, expect, self.deadline()).await?)
    }

    /// At most `max` keys with a prefix, in ascending order and after the key `after`.
    pub(crate) async fn list_keys(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
        freshness: Freshness,
        deadline: Instant,
    ) -> Answer<Vec<(String, KeyEntry)>> {
        let range = KeyRange::of_prefix(prefix.as_bytes());
        self.check(&Action::Read {
            table: TableRef::Catalog,
            start: &range.start,
            end: range.end.as_deref(),
        })?;
        Ok(self.state.cell.catalog().list_keys(prefix, after, max, freshness, deadline).await?)
    }
}

/// Users and their tokens.
impl View<'_> {
    pub(crate) fn access(&self) -> Arc<AccessState> {
        self.state.cell.state().access.clone()
    }

    /// The latest changes of the cell by its users, the oldest first.
    pub(crate) async fn audit(&self) -> Answer<Vec<AuditRecord>> {
        self.check(&Action::Access)?;
        Ok(self.state.cell.catalog().audit(self.deadline()).await?)
    }

    pub(crate) async fn change_access(&self, change: AccessChange) -> Answer<AccessChanged> {
        self.check(&Action::Access)?;
        if !self.server_config().trusts_peers && !self.access().has_users() {
            return Err(Problem::new(
                Kind::PeersUnguarded,
                "Anyone who reaches this server's peer port could join the cell, and read and change everything. Before it gets \
                 users, let the peers join with tickets (skein tickets), or start them with --open if you trust the network. \
                 Nothing changed.",
            ));
        }
        self.add_first_admin().await?;
        let deadline = self.deadline().min(Instant::now() + SEEN_WITHIN);
        Ok(self.cell_for_user().admin().change_access(change, deadline).await?)
    }

    /// Puts the first administrator into the access list, unless that has ever been changed.
    async fn add_first_admin(&self) -> Answer<()> {
        let Some((id, hash)) = self.server_config().first_admin.filter(|_| self.access().version() == 0)
        else {
            return Ok(());
        };
        let token = NewToken { id, user: FIRST_ADMIN.to_owned(), hash, ends: None, replaces: None };
        let deadline = self.deadline().min(Instant::now() + SEEN_WITHIN);
        self.cell_for_user().admin().change_access(AccessChange::AddFirstAdmin { token }, deadline).await?;
        Ok(())
    }
}

/// Administration and monitoring. The routes require the rights to look.
impl View<'_> {
    /// This peer.
    pub(crate) fn host(&self) -> HostId {
        self.state.cell.host()
    }

    /// Makes this peer hand over what it leads, or with `false` lead again.
    pub(crate) fn drain(&self, on: bool) -> Answer<()> {
        self.check(&Action::Operate)?;
        self.state.cell.admin().drain(on);
        Ok(())
    }

    pub(crate) async fn drives(&self) -> Vec<DriveStatus> {
        self.state.cell.admin().drives().await
    }

    pub(crate) async fn check_drive_change(&self, change: DriveChange) -> Answer<Vec<String>> {
        self.check(&Action::Operate)?;
        Ok(self.state.cell.admin().check_drive_change(change).await)
    }

    pub(crate) async fn change_drives(&self, change: DriveChange) -> Answer<Result<(), DriveChangeError>> {
        self.check(&Action::Operate)?;
        Ok(self.state.cell.admin().change_drives(change).await)
    }

    /// Makes the cell forget the directory of a host; false if it knew none.
    pub(crate) async fn forget(&self, host: HostId) -> Answer<bool> {
        self.check(&Action::Operate)?;
        Ok(self.cell_for_user().admin().forget(host, self.deadline()).await?)
    }

    /// Plans a forced recovery, or carries out the `confirmed` plan.
    pub(crate) async fn recovery(
        &self,
        keep: &[HostId],
        confirmed: Option<&str>,
    ) -> Answer<Result<skein_api::recovery::RecoveryPlan, skein_cell::RecoveryError>> {
        self.check(&Action::Operate)?;
        let cell = self.cell_for_user();
        Ok(match confirmed {
            Some(confirmed) => cell.admin().recover(keep, confirmed).await,
            None => cell.admin().plan_recovery(keep).await,
        })
    }

    /// Frees the disk space of a table's deleted data on all peers.
    pub(crate) async fn reclaim(&self, table: TableId) -> Answer<BTreeMap<HostId, PeerReclaim>> {
        self.check(&Action::Schema)?;
        Ok(self.state.cell.admin().reclaim(table, self.deadline()).await)
    }

    /// How far a reclaim is. Changes nothing.
    pub(crate) async fn reclaim_progress(&self, table: TableId) -> BTreeMap<HostId, PeerReclaim> {
        self.state.cell.admin().reclaim_progress(table).await
    }

    pub(crate) async fn status(&self) -> CellStatus {
        self.state.cell.monitor().status(self.deadline()).await
    }

    /// As [`View::status`], but what other peers said may be as old as `age`.
    pub(crate) async fn recent_status(&self, deadline: Instant, age: Duration) -> CellStatus {
        self.state.cell.monitor().status_lately(deadline, age).await
    }

    /// The index of the cohort that holds a row, and the cohort's leader if known.
    pub(crate) fn cohort_of(&self, table: TableId, key: &[u8]) -> Option<(usize, Option<HostId>)> {
        self.state.cell.cohort_at(skein_model::row_hash(table, key))
    }

    pub(crate) fn readiness(&self) -> Readiness {
        self.state.cell.monitor().readiness()
    }

    pub(crate) fn alerts(&self) -> Vec<Alert> {
        self.state.cell.alerts().list()
    }
}

fn check_not_reserved(table: TableId) -> Answer<()> {
    if table.is_reserved() {
        return Err(Problem::bad_request(format!(
            "The table ID {table} is reserved for the server. Use one below 0xFFFFFFFF00000000."
        )));
    }
    Ok(())
}

/// The ID under which the cell knows a transaction of this user. A user can neither repeat nor
/// settle the transaction of another one, even if it guesses the ID.
fn stored_id(user: &Principal, id: &TxId) -> Answer<TxId> {
    let Some(number) = user.number() else { return Ok(id.clone()) };
    id.of_user(number.0).map_err(|why| Problem::bad_request(format!("Bad Transaction-ID: {why}")))
}
