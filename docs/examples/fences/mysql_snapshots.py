"""MySQLFence at REPEATABLE READ. Needs an empty database "shop"."""

import fencedlock
import pymysql
from fencedlock.fencing.mysql import MySQLFence

fencedlock.configure("embedded://")
fence = MySQLFence()

db = pymysql.connect(read_default_file="~/.my.cnf", database="shop")
fence.create(db)

with db.cursor() as cursor:
    cursor.execute(
        "CREATE TABLE accounts (id VARCHAR(20) PRIMARY KEY, balance BIGINT)"
    )
    cursor.execute("INSERT INTO accounts VALUES ('a', 100)")
db.commit()


def withdraw(token, amount):
    try:
        fence.check(db, token)
        with db.cursor() as cursor:
            cursor.execute("SELECT balance FROM accounts WHERE id = 'a'")
            balance = cursor.fetchone()[0] - amount
            cursor.execute(
                "UPDATE accounts SET balance = %s WHERE id = 'a'", [balance]
            )
    except BaseException:
        db.rollback()
        raise
    db.commit()
    return balance


with fencedlock.FairLock("accounts/a") as token:
    print(withdraw(token, 30))  # prints: 70

with db.cursor() as cursor:
    cursor.execute("SELECT COUNT(*) FROM accounts")  # takes a snapshot

with fencedlock.FairLock("accounts/a") as token:
    db.commit()  # ends the transaction, and its snapshot
    print(withdraw(token, 30))  # prints: 40

# The fence table stores names as bytes.
with db.cursor() as cursor:
    cursor.execute("SELECT CONVERT(resource USING utf8mb4), token FROM fences")
    resource, highest_token = cursor.fetchone()
    print(resource)  # prints: accounts/a

db.close()
