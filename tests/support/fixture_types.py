"""The types of the fixtures that make something."""

from collections.abc import Callable

import fencedlock
from tests.support.contenders import Contender
from tests.support.etcd_servers import EtcdServer
from tests.support.proxy import Proxy
from tests.support.servers import (
    LockServer,
    RedisServer,
)

Connect = Callable[..., fencedlock.Client]
NewContender = Callable[..., Contender]
NewProxy = Callable[[RedisServer], Proxy]
NewRedis = Callable[..., RedisServer]
NewEtcd = Callable[..., EtcdServer]
ServerOf = Callable[[str], LockServer]
NewServer = Callable[[], LockServer]
