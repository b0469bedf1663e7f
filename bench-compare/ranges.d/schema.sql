CREATE TABLE bookings (room int, slot int, value jsonb NOT NULL, PRIMARY KEY (room, slot));
CREATE TABLE totals (room int PRIMARY KEY, bookings bigint NOT NULL);
INSERT INTO bookings SELECT room, slot, '{"guest":"ann"}' FROM generate_series(1, :keys) room, generate_series(1, 20) slot;
INSERT INTO totals SELECT room, 20 FROM generate_series(1, :keys) room;
VACUUM ANALYZE;
