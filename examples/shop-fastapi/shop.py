import hashlib
import os
import secrets
from typing import Annotated
from uuid import uuid4

from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from pydantic import BaseModel, PositiveInt, StringConstraints

import skeindb


class Login(BaseModel):
    email: Annotated[str, StringConstraints(to_lower=True, pattern="@", max_length=254)]
    password: Annotated[str, StringConstraints(min_length=8)]

    def digest(self, salt: str) -> str:
        return hashlib.scrypt(self.password.encode(), salt=salt.encode(), n=2**14, r=8, p=5).hex()


class User(BaseModel):
    email: str
    digest: str


class Order(BaseModel):
    user: str
    sku: str
    count: int


app = FastAPI()
db = skeindb.connect(os.environ.get("SKEIN_URL", "localhost:7070"))
users = db.create_table("users", model=User, unique=["email"], exist_ok=True)
sessions = db.create_table("sessions", model=str, ttl="30m idle", exist_ok=True)
stock = db.create_table("stock", model=int, exist_ok=True)
orders = db.create_table("orders", model=Order, indexes=["user"], exist_ok=True)
photos = db.create_table("photos", exist_ok=True)


def current_user(bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    if session := sessions.get(hashlib.sha256(bearer.credentials.encode()).hexdigest()):
        return session.value
    raise HTTPException(401, "Log in first")


@app.post("/users", status_code=201)
def sign_up(login: Login) -> None:
    key = str(uuid4())  # The random key also serves as the password's salt.
    try:
        users.create(key, User(email=login.email, digest=login.digest(key)))
    except skeindb.Duplicate as duplicate:
        raise HTTPException(409, f"This {duplicate.index} is already registered") from None


@app.post("/sessions", status_code=201)
def log_in(login: Login) -> str:
    user = users.query("email", login.email).first()
    if not user or not secrets.compare_digest(user.value.digest, login.digest(user.key)):
        raise HTTPException(401, "Wrong e-mail address or password")
    token = secrets.token_urlsafe()
    sessions.put(hashlib.sha256(token.encode()).hexdigest(), user.key)
    return token


@app.post("/orders", status_code=201)
def place_order(sku: str, count: PositiveInt, user: Annotated[str, Depends(current_user)]) -> None:
    def take(tx: skeindb.Transaction) -> None:
        left = tx.get(stock, sku).value or 0
        if left < count:
            raise HTTPException(409, f"Only {left} left")
        tx.put(stock, sku, left - count)
        tx.create(orders, uuid4(), Order(user=user, sku=sku, count=count))

    db.transact(take, tries=50)


@app.get("/orders")
def list_orders(user: Annotated[str, Depends(current_user)]) -> list[Order]:
    return [row.value for row in orders.query("user", user)]


@app.get("/photos/{sku}")
def photo(sku: str) -> StreamingResponse:
    if file := photos.download(sku):
        chunks = iter(lambda: file.read(1 << 20), b"")
        return StreamingResponse(chunks, media_type=file.content_type)
    raise HTTPException(404, "This product has no photo")


@app.get("/feed")
def feed() -> StreamingResponse:
    batches = orders.watch().batches()  # Never blocks for long: an idle watch yields empty batches.
    sold = ("".join(f"{row.value.sku}\n" for row in it.rows if row.value) for it in batches)
    return StreamingResponse(sold, media_type="text/plain")
