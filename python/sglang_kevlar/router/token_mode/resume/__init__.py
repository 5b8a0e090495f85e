"""Runs parsed requests on external workers through ``/generate``, and resumes them from their token ids.

`channel` connects the frontend to a worker, `continuation` builds each request, and `response` reads the events.
"""
