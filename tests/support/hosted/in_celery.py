"""A Celery worker that sends itself two of the application's jobs."""

import application
from celery import Celery, signals

app = Celery(broker="memory://localhost")
app.conf.broker_transport_options = {"polling_interval": 0.05}
job = app.task(name="job")(application.job)


@signals.worker_ready.connect
def send_jobs(**_):
    job.delay()
    job.delay()
