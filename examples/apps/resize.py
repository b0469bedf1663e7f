"""An external worker for photos.js. Run it with: python3 resize.py http://localhost:9990

It reads binary PGM, which needs no library. A real one would use Pillow here.
"""

import re
import sys

import skein_app

app = skein_app.App("resize")
SIDE_MAX = 64


@app.handler(on="photos@uploaded")
def shrink(image: bytes, db: skein_app.Db) -> None:
    head = re.match(rb"P5\s+(\d+)\s+(\d+)\s+255\s", image)
    if not head:
        raise skein_app.Refused(415, "that is no binary PGM")
    width, height, pixels = int(head[1]), int(head[2]), image[head.end() :]
    step = -(-max(width, height) // SIDE_MAX)
    rows = [pixels[y * width : (y + 1) * width : step] for y in range(0, height, step)]
    thumb = b"P5 %d %d 255\n" % (len(rows[0]), len(rows)) + b"".join(rows)
    db.emit("resized", thumb, key=db.key, content_type="image/x-portable-graymap")


app.serve(sys.argv[1])
