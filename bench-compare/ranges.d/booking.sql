\set room random(1, :rooms)
BEGIN ISOLATION LEVEL SERIALIZABLE;
-- pgbench keeps the last row, which is the oldest of the 20.
SELECT slot, value FROM bookings WHERE room = :room ORDER BY slot DESC LIMIT 20 \aset oldest_
INSERT INTO bookings VALUES (:room, :oldest_slot + 20, '{"guest":"ann"}');
UPDATE totals SET bookings = bookings + 1 WHERE room = :room;
COMMIT;
