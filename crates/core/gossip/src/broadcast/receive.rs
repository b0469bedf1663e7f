//! The handlers for each kind of Plumtree message.

use super::cache::Kept;
use super::*;

/// How a broadcast was announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Announced by a peer that received the broadcast a few milliseconds earlier.
    Have,
    /// Announced by a scout ahead of the payload.
    Scout,
    /// Announced in a new neighbour's list of retained broadcasts.
    Recent,
}

/// The messages to send in response to a list of announcements.
#[derive(Default)]
struct Asks {
    asks: Vec<(Link, bool, Short)>,
    relay: Vec<Short>,
    /// Whether some announcements exceeded the limit.
    flood: bool,
}

impl Broadcast {
    pub(super) fn receive(
        &mut self,
        from: Link,
        message: BroadcastMessage,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        match message {
            BroadcastMessage::Gossip(gossip) => self.on_payload(from, gossip, false, cx),
            BroadcastMessage::Supply(gossip) => self.on_payload(from, gossip, true, cx),
            BroadcastMessage::Have(list) => {
                let list = list.into_iter().map(|have| (have.short, u64::from(have.held)));
                self.on_announced(from, list, Kind::Have, cx)
            }
            BroadcastMessage::Scout(list) => {
                self.on_announced(from, list.into_iter().map(|short| (short, 0)), Kind::Scout, cx)
            }
            BroadcastMessage::Recent(spans) => {
                let each = spans.into_iter().flat_map(Span::each);
                self.on_announced(from, each.map(|short| (short, 0)), Kind::Recent, cx)
            }
            BroadcastMessage::Graft(list) => self.on_request(from, &list, true, cx),
            BroadcastMessage::Pull(list) => self.on_request(from, &list, false, cx),
            BroadcastMessage::Prune(short) => self.on_prune(from, short, cx),
            BroadcastMessage::Adopt(tag) => self.on_adopt(from, tag),
            BroadcastMessage::Release(tag) => match self.trees.get_mut(tag) {
                Some(tree) if tree.children.has(from) => {
                    tree.children.remove(from);
                    Ok(())
                }
                _ => Err(Refused::Stale),
            },
        }
    }

    fn on_payload(
        &mut self,
        from: Link,
        gossip: Gossip,
        supplied: bool,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let id = gossip.id;
        let short = id.short();
        if id.origin == self.me {
            let is_ahead = (id.incarnation, id.seq) > (self.incarnation, self.seq);
            self.is_forged |= is_ahead;
            if is_ahead || (id.incarnation == self.incarnation && self.cache.has_only_others(short)) {
                return Err(Refused::Implausible(
                    "the broadcast names this peer as its origin, but this peer never sent it",
                ));
            }
        }
        if gossip.hops == u8::MAX {
            // A broadcast reaches the hop limit if it is looping. This happens when peers see more
            // origins than their duplicate detection can track.
            return Err(Refused::Implausible("the broadcast exceeds the hop limit"));
        }
        let is_news = match self.seen.sight_of(id) {
            Sight::TooFar => {
                return Err(Refused::Implausible(
                    "the broadcast's sequence number is too far ahead of its origin",
                ));
            }
            Sight::TooOld => return Err(Refused::Stale),
            // If the duplicate detection table is full, this origin may have been evicted from it.
            // Check the payload cache too, since a cached broadcast is also a duplicate.
            Sight::New => self.seen.len() < self.config.origins_max || self.cache.find(short).is_none(),
            // If two broadcasts share a number, one is forged. This peer cannot tell which, so it
            // delivers both.
            Sight::Seen => self.cache.has_only_others(short),
        };
        if !is_news {
            bump(&mut self.counters.duplicates);
            self.needs_no_announcement(from, short);
            // Do not prune the parent. A duplicate from the parent is normal just after this peer
            // has switched parents.
            if !supplied && self.trees.get(short.tag).is_none_or(|tree| tree.parent != Some(from)) {
                // This prunes only the incoming direction. If both peers pushed simultaneously,
                // the neighbour prunes the outgoing direction itself.
                self.send(from, &BroadcastMessage::Prune(short), cx);
            } else {
                cx.out.broadcast.push_back(BroadcastEvent::Again { id, link: from });
            }
            return Ok(());
        }
        if !gossip.is_true_to_its_name() {
            // Keep waiting for this broadcast, because another neighbour may deliver the genuine
            // payload.
            return Err(Refused::Implausible("the payload does not match its ID"));
        }
        let want = self.wanted.remove(short);
        self.take(gossip, Some(from), want, supplied, cx);
        Ok(())
    }

    /// Accepts a new broadcast: retains it, forwards it to the tree's children and announces it to
    /// the other neighbours.
    pub(super) fn take(
        &mut self,
        gossip: Gossip,
        from: Option<Link>,
        want: Option<Want>,
        supplied: bool,
        cx: &mut Cx<'_>,
    ) {
        let (id, short) = (gossip.id, gossip.id.short());
        self.seen.mark(id, cx.now, self.config.origins_max);
        let mut others = cx.links.set();
        from.into_iter().for_each(|from| others.remove(from));
        let [announcers, holders, informed, wanted_by] = match &want {
            Some(want) => [want.announcers, want.holders, want.informed, want.wanted_by],
            None => Default::default(),
        };
        // Also build a new tree if this peer is the origin and its tree has no children left, which
        // means that all its neighbours are new. Otherwise the broadcast would not be sent until a
        // neighbour requested it.
        let fresh = self.trees.get(short.tag).is_none_or(|tree| from.is_none() && tree.children.is_empty());
        let mut scouts = LinkSet::default();
        let mut eager = LinkSet::default();
        if fresh && gossip.hops < self.config.eager_hops {
            eager = others.without(announcers);
        } else if fresh {
            // Send no scout to neighbours that have announced the broadcast. They still get a
            // regular announcement later, so that they do not depend on a single sender.
            scouts = others.without(announcers).without(informed);
        }
        let tree = self.trees.plant(short.tag, self.config.trees_max);
        if let Some(from) = from
            && !supplied
            && tree.parent != Some(from)
        {
            tree.turn_to(from);
        }
        if fresh {
            tree.children = eager;
        }
        wanted_by.iter().for_each(|link| tree.children.insert(link));
        // Remove children that already have the broadcast, since they have found another parent.
        tree.children = tree.children.without(holders);
        eager = tree.children.and(others);
        scouts = scouts.without(eager);
        let late = others.without(eager).without(scouts).without(holders).without(informed);
        let parent = tree.parent;

        let payload = gossip.payload();
        if !eager.is_empty() {
            let hops = gossip.hops.saturating_add(1);
            let frame = Gossip { hops, ..gossip.clone() }.encode(false);
            eager.iter().for_each(|link| self.send_bytes(link, 0, frame.clone(), cx));
        }
        let kept = Kept::new(gossip.clone(), from, eager);
        self.cache.keep(kept, cx.now, self.config.keep_bytes_max, self.config.keep_count_max);
        if !scouts.is_empty() {
            let bytes = BroadcastMessage::Scout(vec![short]).encode();
            scouts.iter().for_each(|link| self.send_bytes(link, 3, bytes.clone(), cx));
        }
        if !late.is_empty() {
            self.announcements.push(Announcement { short, at: cx.now, links: late });
            if self.announcements.len() >= ANNOUNCE_COUNT_MAX {
                self.announce(cx);
            }
        }
        cx.out.broadcast.push_back(BroadcastEvent::Delivered {
            id,
            channel: gossip.channel,
            payload,
            hops: gossip.hops,
            from,
            forwarded: eager,
        });
        // Another neighbour announced the broadcast before the parent delivered it. If this happens
        // repeatedly, the neighbour becomes the parent.
        if let Some(want) = want
            && from.is_some()
            && parent == from
            && want.holders.has(want.first)
            && !supplied
        {
            self.compare(want.first, short, want.since, cx.now, cx);
        }
    }

    fn on_announced(
        &mut self,
        from: Link,
        list: impl Iterator<Item = (Short, u64)>,
        kind: Kind,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let mut asks = Asks::default();
        for (short, held) in list {
            let would = cx.now - std::time::Duration::from_millis(held);
            match self.sight(short) {
                Sight::New if short.tag == MessageId::tag_of(self.me, self.incarnation) => {
                    // This peer knows all of its own broadcasts, so an unknown sequence number must
                    // be forged.
                    self.is_forged |= self.seq < short.seq;
                }
                Sight::New => self.want(from, short, would, kind, &mut asks, cx),
                Sight::Seen if kind == Kind::Have => {
                    self.needs_no_announcement(from, short);
                    if let Some((came, by)) = self.cache.came(short)
                        && by != from
                    {
                        self.compare(from, short, would, came, cx);
                    }
                }
                Sight::Seen if kind == Kind::Recent => self.needs_no_announcement(from, short),
                Sight::Seen | Sight::TooOld | Sight::TooFar => {}
            }
        }
        if !asks.relay.is_empty() {
            let bytes = BroadcastMessage::Scout(asks.relay).encode();
            let mut others = cx.links.set();
            others.remove(from);
            others.iter().for_each(|link| self.send_bytes(link, 3, bytes.clone(), cx));
        }
        self.ask(asks.asks, cx);
        if asks.flood { Err(Refused::Flood) } else { Ok(()) }
    }

    /// Handles an announcement for a missing broadcast. `would` is when the broadcast would have
    /// arrived had `from` pushed it.
    fn want(&mut self, from: Link, short: Short, would: Time, kind: Kind, asks: &mut Asks, cx: &mut Cx<'_>) {
        let config = &self.config;
        let tree = self.trees.get(short.tag);
        let parent = tree.and_then(|tree| tree.parent);
        // No neighbour will push the broadcast if this peer has no parent, or if the parent only
        // announced it.
        let orphan = parent.is_none() || parent == Some(from);
        if let Some(want) = self.wanted.get(short) {
            want.announcers.insert(from);
            if kind != Kind::Scout {
                want.holders.insert(from);
            }
            if want.asked.is_empty() && orphan {
                want.asked.insert(from);
                want.due = cx.now + config.graft_again;
                asks.asks.push((from, false, short));
            }
            return;
        }
        let relay = kind == Kind::Scout && tree.is_none();
        let at_once = orphan || kind == Kind::Recent;
        let mut only = LinkSet::default();
        only.insert(from);
        let none = LinkSet::default();
        let mut informed = if relay { cx.links.set() } else { none };
        informed.remove(from);
        let want = Want {
            short,
            since: would,
            due: cx.now + if at_once { config.graft_again } else { config.graft_after },
            announcers: only,
            holders: if kind == Kind::Scout { none } else { only },
            asked: if at_once { only } else { none },
            wanted_by: none,
            informed,
            first: from,
            rounds: 0,
            pull: kind == Kind::Recent,
        };
        if !self.wanted.add(want, config.wanted_max, config.wanted_share) {
            asks.flood = true;
            return;
        }
        if at_once {
            asks.asks.push((from, !orphan, short));
        }
        if relay {
            asks.relay.push(short);
        }
    }

    /// Compares a link with the parent. The parent delivered the broadcast at `came`, and `link`
    /// would have delivered it at `would`. A link that is faster often enough becomes the parent.
    fn compare(&mut self, link: Link, short: Short, would: Time, came: Time, cx: &mut Cx<'_>) {
        if would + self.config.quicker_by > came {
            return;
        }
        let Some(tree) = self.trees.get_mut(short.tag) else { return };
        let Some(parent) = tree.parent.filter(|parent| *parent != link) else { return };
        let much = would + self.config.much_quicker_by <= came;
        let times = if much { 1 } else { self.config.quicker_times };
        if !tree.outdone(link, short.seq, times) {
            return;
        }
        tree.turn_to(link);
        bump(&mut self.counters.turned);
        self.send(link, &BroadcastMessage::Adopt(short.tag), cx);
        self.send(parent, &BroadcastMessage::Release(short.tag), cx);
    }

    /// Handles a request for payloads; with `graft` the neighbour also wants subsequent broadcasts.
    fn on_request(
        &mut self,
        from: Link,
        list: &[Short],
        graft: bool,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let mut done = Err(Refused::Stale);
        for short in list {
            match self.supply(from, *short, graft, cx) {
                Err(Refused::Stale) => {}
                other => done = other,
            }
        }
        done
    }

    fn supply(&mut self, from: Link, short: Short, graft: bool, cx: &mut Cx<'_>) -> Result<(), Refused> {
        if let Some(kept) = self.cache.find(short) {
            if kept.from() == Some(from) {
                return Err(Refused::Implausible(
                    "the sender requested a broadcast that it sent to this peer",
                ));
            }
            if !kept.give(from) {
                return Err(Refused::Flood);
            }
            let onward = kept.onward();
            let id = onward.id;
            self.send_bytes(from, usize::from(!graft), onward.encode(!graft), cx);
            self.needs_no_announcement(from, short);
            cx.out.broadcast.push_back(BroadcastEvent::Grafted { id, link: from });
        } else if let Some(want) = self.wanted.get(short) {
            want.wanted_by.insert(from);
            return Ok(());
        } else if self.seen.sight(short.tag, short.seq) == Sight::Seen {
            bump(&mut self.counters.unavailable);
        } else {
            return Err(Refused::Stale);
        }
        if graft {
            let tree = self.trees.plant(short.tag, self.config.trees_max);
            tree.children.insert(from);
            if tree.parent == Some(from) {
                tree.parent = None;
            }
        }
        Ok(())
    }

    fn on_prune(&mut self, from: Link, short: Short, cx: &mut Cx<'_>) -> Result<(), Refused> {
        let mut pushed = false;
        let kept = self.cache.find(short).map(|kept| {
            pushed = kept.pushed.has(from);
            kept.pushed.remove(from);
            kept.id()
        });
        let Some(tree) = self.trees.get_mut(short.tag).filter(|tree| tree.children.has(from)) else {
            // The neighbour is not a child, but it may have left the tree while a push to it was in
            // flight. In that case, still report the push as declined.
            return match kept.filter(|_| pushed) {
                Some(id) => {
                    cx.out.broadcast.push_back(BroadcastEvent::Declined { id, link: from });
                    Ok(())
                }
                None => Err(Refused::Stale),
            };
        };
        tree.children.remove(from);
        if let Some(id) = kept {
            cx.out.broadcast.push_back(BroadcastEvent::Declined { id, link: from });
        }
        Ok(())
    }

    fn on_adopt(&mut self, from: Link, tag: u32) -> Result<(), Refused> {
        if self.seen.origin(tag).is_none() {
            return Err(Refused::Stale);
        }
        let tree = self.trees.plant(tag, self.config.trees_max);
        if tree.parent == Some(from) {
            return Err(Refused::Implausible("a parent in the broadcast tree asked to become a child"));
        }
        tree.children.insert(from);
        Ok(())
    }

    /// Cancels a queued announcement to a neighbour that already has the broadcast.
    fn needs_no_announcement(&mut self, link: Link, short: Short) {
        if let Some(waiting) = self.announcements.iter_mut().find(|it| it.short == short) {
            waiting.links.remove(link);
        }
    }
}
