"""The shop's Celery application. Its broker is the folder `DAY_QUEUE`."""

from __future__ import annotations

import json
import os
from pathlib import Path

from celery import Celery, signals
from day_shop import run_call

QUEUE = os.environ["DAY_QUEUE"]

app = Celery(broker="filesystem://localhost")
app.conf.update(
    broker_transport_options=dict.fromkeys(
        ("data_folder_in", "data_folder_out", "control_folder"), QUEUE
    ),
    worker_enable_remote_control=False,
    worker_hijack_root_logger=False,
    worker_redirect_stdouts=False,
)


@signals.worker_ready.connect
def report_health(**_):
    Path(os.environ["DAY_HEALTH"]).touch()


@app.task
def run_task(calls, result_file):
    draft = Path(f"{result_file}.new")
    draft.write_text(json.dumps([run_call(*call) for call in calls]))
    draft.rename(result_file)
