//! The blocking methods for collections and for keys of any type.

use super::Client;
use crate::{Amount, ChangeOptions, Error, Member, MemberOptions, MemberPage, MembersChanged, SetItem, ValueType};

impl Client {
    /// See [`crate::Client::members`].
    pub fn members(&self, key: impl AsRef<[u8]>, options: &MemberOptions) -> Result<Option<MemberPage>, Error> {
        self.read(self.client.members(key, options))
    }

    /// See [`crate::Client::add_members`].
    pub fn add_members(
        &self,
        key: impl AsRef<[u8]>,
        value_type: ValueType,
        members: &[Member],
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        self.write(self.client.add_members(key, value_type, members, options))
    }

    /// See [`crate::Client::increment_member`].
    pub fn increment_member(
        &self,
        key: impl AsRef<[u8]>,
        value_type: ValueType,
        name: impl AsRef<[u8]>,
        by: impl Into<Amount>,
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        self.write(self.client.increment_member(key, value_type, name, by, options))
    }

    /// See [`crate::Client::remove_members`].
    pub fn remove_members<N: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        names: &[N],
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        self.write(self.client.remove_members(key, names, options))
    }

    /// See [`crate::Client::pop_members`].
    pub fn pop_members(
        &self,
        key: impl AsRef<[u8]>,
        count: usize,
        options: &ChangeOptions,
    ) -> Result<MembersChanged, Error> {
        self.write(self.client.pop_members(key, count, options))
    }

    /// See [`crate::Client::copy`].
    pub fn copy(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: bool,
    ) -> Result<Option<SetItem<'static>>, Error> {
        self.write(self.client.copy(from, to, replace))
    }

    /// See [`crate::Client::rename`].
    pub fn rename(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: bool,
    ) -> Result<Option<SetItem<'static>>, Error> {
        self.write(self.client.rename(from, to, replace))
    }
}
