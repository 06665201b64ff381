"""Wake-ups by datagram."""

import errno
import select
from contextlib import closing

from meshcache.host import wakeups
from meshcache.host.wakeups import Port, Socket, Waker


def test_a_waker_closes_the_sockets_of_threads_that_came_at_once(monkeypatch):
    waker, opened = Waker(), []

    def open_beside_another_thread(*arguments):
        opened.append(sender := Socket(*arguments))
        if len(opened) == 1:
            waker.wake(port.number)
        return sender

    with closing(Port()) as port:
        monkeypatch.setattr(wakeups, "Socket", open_beside_another_thread)
        waker.wake(port.number)
    waker.close()

    assert [-1, -1] == [sender.fileno() for sender in opened]


def test_a_waker_without_a_free_descriptor_skips_only_that_wakeup(monkeypatch):
    def refuse(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    with closing(Port()) as port, closing(Waker()) as waker:
        with monkeypatch.context() as patch:
            patch.setattr(wakeups, "Socket", refuse)
            waker.wake(port.number)
        waker.wake(port.number)

        assert select.select([port.socket], [], [], 10)[0]
