import fencedlock

fencedlock.configure("django://")

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "shop",
        "ATOMIC_REQUESTS": True,
    }
}
INSTALLED_APPS = ["shop"]
MIDDLEWARE = ["fencedlock.contrib.django.LockErrorMiddleware"]
ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["localhost"]
