"""Serve the quiet application from a script, which imports the server last."""

import signal
import sys

import quiet_app

if __name__ == "__main__":
    server, port = sys.argv[1], int(sys.argv[2])
    if "exit" in sys.argv:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    if server == "uvicorn":
        import uvicorn

        uvicorn.run(quiet_app.asgi, port=port)
    elif server == "waitress":
        import waitress

        waitress.serve(quiet_app.wsgi, host="127.0.0.1", port=port)
    else:
        from werkzeug.serving import run_simple

        run_simple("127.0.0.1", port, quiet_app.wsgi, threaded=True)
