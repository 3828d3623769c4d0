services:
  web:
    environment: {MODE: production}
