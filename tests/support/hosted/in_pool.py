"""Runs two of the application's jobs in a process pool. One receives a pickled view."""

import multiprocessing
import sys

import application

if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
        pool.starmap(application.job, [(), (application.texts,)])
        pool.close()
        pool.join()
