// A pipeline: upload -> resize.py (an external worker) -> keep. It needs the tables photos and thumbs.
//   curl -H 'Content-Type: image/x-portable-graymap' --data-binary @goose.pgm \
//     localhost:7070/photos@upload/goose
export const table = "photos"
export const on = { keep: "resize@resized" }

export function upload(image, db) {
  db.put("photos", db.key, image)
  db.emit("uploaded", image, { key: db.key })
  return { photo: db.key, bytes: image.length }
}

export function keep(thumb, db) {
  db.put("thumbs", db.key, thumb)
  return { thumb: db.key, bytes: thumb.length }
}
